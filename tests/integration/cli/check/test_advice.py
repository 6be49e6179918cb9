"""`check` reports each problem once, and its advice leads to the remedy."""

import re

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from tests.integration.cli.vault.harness import prepared


@pytest.mark.parametrize("command", ["check", "status", "run --once"])
def test_another_account_leads_to_the_manuals_section(stand, command):
    stand.call("run", "--once")
    with Sandbox(with_vault=False) as other:
        stand.write(openrouter=other.openrouter_url)
        result = stand.call(*command.split(), STAND_MANAGEMENT_KEY=other.management_key)
    assert result.exit_code != 0
    assert "`workspace_id`" not in result.output
    advice = re.search("If you changed accounts on purpose.*?`rotator (.*?)`", result.output)
    assert stand.call(*advice[1].split()).stdout.startswith("## Move to another OpenRouter account")


def test_a_mount_with_a_slash_leads_to_the_right_policy(stand, real_vault):
    admin, prefix = prepared(stand, real_vault)
    mount = f"{prefix}/ai/kv"
    admin.sys.enable_secrets_engine("kv", path=mount, options={"version": "2"})
    stand.path.write_text(stand.path.read_text().replace(f"secret/{prefix}/apps", mount))
    admin.sys.create_or_update_policy(prefix, stand.call("vault-policy").stdout)
    assert re.search(f"note  Vault mounts: .* guessed {prefix}/\n", stand.call("check").stdout)
    assert "`rotator vault-policy --mount MOUNT`" in stand.call("run", "--once").stdout

    admin.sys.create_or_update_policy(prefix, stand.call("vault-policy", "--mount", mount).stdout)
    result = stand.call("check")
    assert result.exit_code == 0, result.output
    assert "guessed" not in result.stdout

    stand.path.write_text(stand.path.read_text().replace(f"{mount}/", f"{mount}/moved/"))
    assert "--mount for each mount that contains a slash" in stand.call("run", "--once").stdout


@pytest.mark.parametrize(
    ("settings", "is_noted"),
    [
        ('key.over_limit = "disable"', True),
        ('key = { over_limit = "disable", limit = 0 }', False),
        ('key.over_limit = "refuse"', False),
    ],
)
def test_over_limit_without_a_limit_is_a_note(stand, settings, is_noted):
    stand.path.write_text(stand.path.read_text() + settings)
    result = stand.call("check", "--offline", "--strict")
    assert result.exit_code == 0, result.output
    assert bool(re.search("note .*over_limit.* has no effect", result.stdout)) is is_noted


def test_customers_get_no_note_about_over_limit(stand):
    group = '[[group]]\nname = "shop"\nmembers = "secret/list"\nsecret = "secret/shop/{member}"\n'
    stand.write(more=f'{group}key.over_limit = "disable"\n')
    result = stand.call("check", "--offline")
    assert result.exit_code == 0, result.output
    assert "has no effect" not in result.stdout


@pytest.mark.parametrize(
    ("variable", "name"),
    [("STAND_MANAGEMENT_KEY", "management key"), ("STAND_VAULT_TOKEN", "Vault token")],
)
def test_a_missing_secret_file_is_printed_once_but_fails_its_json_entry(
    stand, tmp_path, variable, name
):
    missing = tmp_path / "missing"
    stand.path.write_text(
        stand.path.read_text().replace(f'env = "{variable}"', f'file = "{missing}"')
    )
    checks = stand.document("check", code=1)["checks"]
    failures = {check["name"]: check["detail"] for check in checks if not check["ok"]}
    assert str(missing) in failures[name]
    (line,) = re.findall("FAIL.*", stand.call("check").stdout)
    assert str(missing) in line


@pytest.mark.parametrize("status", [403, 404])
@pytest.mark.parametrize(
    ("route", "name"), [("credits", "credit"), ("workspaces", "compliance records")]
)
def test_only_a_403_is_blamed_on_the_management_key(stand, route, name, status):
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, path=f"*/{route}", status=status, count=None)
    )
    (hint,) = [
        check["hint"] for check in stand.document("check")["checks"] if check["name"] == name
    ]
    assert ("management key" if status == 403 else "base_url") in hint
    if route == "workspaces":
        assert ("management key" in stand.call("keys").stderr) is (status == 403)
