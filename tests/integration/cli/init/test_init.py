"""``rotator init`` generates a working configuration from the keys that it finds in Vault."""

import json
import os
import pty
import random
import re
import select
import signal
import stat
import subprocess
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import hvac
import pytest

from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.config import load
from rotator.core.keys.marker import KeyMarker
from rotator.sandbox.server import Sandbox
from tests.integration.cli.init.newcomer import Newcomer
from tests.support.paths import EXECUTABLE
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import eventually


@pytest.fixture
def newcomer(tmp_path: Path) -> Iterator[Newcomer]:
    with Sandbox(seed=7) as sandbox:
        yield Newcomer(tmp_path, sandbox)


def test_each_key_in_vault_becomes_a_target_and_nothing_is_changed(newcomer: Newcomer) -> None:
    vault, key = newcomer.sandbox.vault, newcomer.make_key(limit=5.0)
    vault.write("apps/billing", {"LLM_KEY": key, "PORT": "80", "DB": {"password": "x"}})
    vault.write("apps/chat", {"OPENROUTER_API_KEY": newcomer.make_key()})
    vault.write("apps/chat-copy", {"OPENROUTER_API_KEY": key})
    vault.write("apps/header", {"AUTH": f"Bearer {newcomer.make_key()}"})
    two = {name: newcomer.make_key() for name in ("chat", "batch")}
    vault.write("apps/both", {"CONFIG": json.dumps(two)})
    newcomer.make_key("in a notebook")
    before = newcomer.everything()
    result = newcomer.call()
    assert result.exit_code == 0, result.output
    assert newcomer.everything() == before
    config = load(newcomer.file)
    assert config.warnings == ()
    assert [(target.name, str(target.secret)) for target in config.targets] == [
        ("billing", "secret/apps/billing#LLM_KEY"),
        ("chat", "secret/apps/chat#OPENROUTER_API_KEY"),
        ("chat-copy", "secret/apps/chat-copy#OPENROUTER_API_KEY"),
        ("header", "secret/apps/header#AUTH"),
    ]
    output = " ".join(result.stdout.split())
    assert "3 of the 6 keys of your account are in the secrets that were searched." in output
    assert "2 of them have no spending limit;" in output
    assert "billing, chat-copy have the same key: `rotator rotate chat-copy` gives" in output
    assert "1 active key was not found by the search" in output
    assert "secret/apps/both, field CONFIG has several keys, so no target was added." in output
    assert "sk-or-" not in result.output + newcomer.file.read_text()
    assert f'management_key = {{ env = "{MANAGEMENT_KEY_ENV_VAR}" }}' in newcomer.file.read_text()
    assert [path.name for path in newcomer.folder.iterdir()] == ["config.toml"]


def test_the_management_key_in_an_application_s_secret_is_pointed_out(newcomer: Newcomer) -> None:
    fields = {"ADMIN": newcomer.sandbox.management_key}
    newcomer.sandbox.vault.write("apps/billing", {"KEY": newcomer.make_key(), **fields})
    newcomer.sandbox.vault.write("admin", fields)
    result = newcomer.call()
    assert result.exit_code == 0, result.output
    assert re.findall("the management key is in (.*?),", result.stderr) == ["secret/apps/billing"]


def test_the_generated_configuration_works_with_plan_and_run(newcomer: Newcomer) -> None:
    newcomer.sandbox.vault.write("apps/billing", {"KEY": newcomer.make_key()})
    assert newcomer.call().exit_code == 0
    for words in (("check", "--offline"), ("plan",), ("run", "--once"), ("status",), ("check",)):
        result = newcomer.rotator(*words)
        assert result.exit_code == 0, (words, result.output)
    assert "ok" in newcomer.rotator("status").stdout


def test_the_next_steps_have_the_self_test_before_the_preview(newcomer: Newcomer) -> None:
    output = newcomer.call("--yes", "secret/apps/billing").stdout
    assert re.findall(r"(?m)^  rotator .*", output) == ["  rotator selftest", "  rotator plan"]


def test_the_summary_says_that_new_keys_get_new_names(newcomer: Newcomer) -> None:
    newcomer.sandbox.vault.write("apps/billing", {"KEY": newcomer.make_key()})
    assert "Each new key gets a new name" in newcomer.call().stdout


def test_without_any_key_there_is_a_target_for_a_first_one(newcomer: Newcomer) -> None:
    result = newcomer.call("--yes", "secret/apps/billing")
    assert result.exit_code == 0, result.output
    (target,) = load(newcomer.file).targets
    assert (target.name, target.secret.path) == ("billing", "secret/apps/billing")
    output = " ".join(result.stdout.split())
    assert "own data will be in secret/rotator. If applications can write there" in output
    assert "secret/apps/billing, as plain text in the field OPENROUTER_API_KEY." in output
    assert "rotator plan" in output
    refused = newcomer.rotator("run", "--once")
    assert refused.exit_code == 0, refused.output
    assert "OPENROUTER_API_KEY" in newcomer.sandbox.vault.read("apps/billing")["data"]


def test_a_placeholder_gets_the_command_that_replaces_it(newcomer: Newcomer) -> None:
    newcomer.sandbox.vault.write("apps/billing", {"OPENROUTER_API_KEY": "changeme"})
    output = " ".join(newcomer.call("--yes", "secret/apps/billing").output.split())
    assert "will create a first key" not in output
    assert "plain text" not in output
    assert "changeme" not in output
    assert "`rotator rotate billing --overwrite-foreign`" in output
    result = newcomer.rotator("rotate", "billing", "--overwrite-foreign", "--yes")
    assert result.exit_code == 0, result.output
    assert "sk-or-" in newcomer.sandbox.vault.read("apps/billing")["data"]["OPENROUTER_API_KEY"]


def test_a_first_key_does_not_go_into_a_folder(newcomer: Newcomer) -> None:
    newcomer.sandbox.vault.write("apps/billing", {"PORT": "80"})
    assert newcomer.call("--yes", "secret/apps").exit_code == 0
    (target,) = load(newcomer.file).targets
    assert (target.name, target.secret.path) == ("openrouter", "secret/apps/openrouter")


@pytest.mark.parametrize("there", ["apps/billing", "data/apps/billing"])
def test_an_api_style_path_is_corrected_unless_a_folder_called_data_exists(
    newcomer: Newcomer, there: str
) -> None:
    """API paths have the form `secret/data/apps`, but a folder may really be called `data`."""
    newcomer.sandbox.vault.write(there, {"PORT": "80"})
    assert newcomer.call("--yes", "secret/data/apps/").exit_code == 0
    (target,) = load(newcomer.file).targets
    assert target.secret.path == f"secret/{there.replace('billing', 'openrouter')}"


def test_an_existing_configuration_is_not_overwritten(newcomer: Newcomer) -> None:
    newcomer.file.write_text("mine")
    result = newcomer.call()
    assert result.exit_code == 2
    assert "already exists" in " ".join(result.output.split())
    assert newcomer.file.read_text() == "mine"
    assert newcomer.sandbox.calls.last() == []


def test_a_configuration_that_cannot_be_written_is_printed(newcomer: Newcomer) -> None:
    newcomer.file = newcomer.folder / ("x" * 300)  # too long a name, which only the write detects
    result = newcomer.call("--yes", "secret/apps/billing")
    assert result.exit_code == 2
    assert "[[target]]" in result.stdout
    assert (
        "cannot be written: File name too long; the configuration is printed above" in result.stderr
    )


def test_without_a_terminal_it_names_each_variable_that_is_missing(newcomer: Newcomer) -> None:
    result = newcomer.call(VAULT_ADDR=None, VAULT_TOKEN=None, OPENROUTER_MANAGEMENT_KEY=None)
    assert result.exit_code == 2
    assert "set VAULT_ADDR, VAULT_TOKEN, OPENROUTER_MANAGEMENT_KEY" in result.output
    assert newcomer.sandbox.calls.last() == []


@pytest.mark.parametrize("address", ["http://[::1", "127.0.0.1:8200", "vault"])
def test_an_invalid_address_is_rejected_before_anything_is_sent(
    newcomer: Newcomer, address: str
) -> None:
    for result in (
        newcomer.call(VAULT_ADDR=address),
        newcomer.rotator("init", "--base-url", address),
    ):
        assert result.exit_code == 2, result.exception
        assert "must be https://HOST" in " ".join(result.output.split())
    assert newcomer.sandbox.calls.last() == []


def test_the_token_file_of_vault_login_is_used(newcomer: Newcomer) -> None:
    login = newcomer.folder / ".vault-token"
    login.write_text(newcomer.sandbox.vault_token)
    newcomer.sandbox.vault.write("apps/billing", {"KEY": newcomer.make_key()})
    assert newcomer.call(VAULT_TOKEN=None).exit_code == 0
    assert newcomer.sandbox.vault_token not in newcomer.file.read_text()
    assert newcomer.rotator("plan", VAULT_TOKEN=None).exit_code == 0


def test_quotes_around_variable_values_are_stripped(newcomer: Newcomer) -> None:
    """`docker run --env-file` keeps the quotes."""
    newcomer.sandbox.vault.write("apps/billing", {"KEY": newcomer.make_key()})
    names = ("VAULT_ADDR", "VAULT_TOKEN", MANAGEMENT_KEY_ENV_VAR)
    in_quotes: dict[str, str | None] = {name: f'"{newcomer.environment[name]}"' for name in names}
    result = newcomer.call(**in_quotes, VAULT_NAMESPACE='""')
    assert result.exit_code == 0, result.output
    assert load(newcomer.file).vault.address == newcomer.sandbox.vault_url
    assert newcomer.rotator("plan", **in_quotes).exit_code == 0


def test_keys_of_another_rotator_get_no_target(newcomer: Newcomer) -> None:
    other = newcomer.make_key(str(KeyMarker("staging", "f" * 16, "search", "1" * 16)))
    newcomer.sandbox.vault.write("apps/search", {"KEY": other})
    newcomer.sandbox.vault.write("apps/billing", {"KEY": newcomer.make_key()})
    result = newcomer.call()
    assert [target.name for target in load(newcomer.file).targets] == ["billing"]
    assert (
        "secret/apps/search, field KEY has a key that another rotator installation manages"
        in result.stdout
    )


def test_an_existing_installation_is_reused(newcomer: Newcomer) -> None:
    newcomer.sandbox.vault.write("apps/billing-api-2", {"KEY": newcomer.make_key()})
    assert newcomer.call().exit_code == 0
    text = (
        newcomer.file.read_text()
        .replace('"billing-api-2"', '"billing"')
        .replace('"main"', '"prod"')
    )
    newcomer.file.write_text(text)
    assert newcomer.rotator("run", "--once").exit_code == 0
    assert newcomer.rotator("rotate", "billing").exit_code == 0
    newcomer.file.unlink()
    result = newcomer.call("secret/apps")
    assert result.exit_code == 0, result.output
    config = load(newcomer.file)
    assert (config.instance, config.vault.state) == ("prod", "secret/rotator")
    assert [target.name for target in config.targets] == ["billing"]
    assert newcomer.rotator("status").exit_code == 0
    assert "uses its state, secret/rotator." in " ".join(result.stdout.split())


def test_inaccessible_engines_and_folders_are_reported_with_advice(
    newcomer: Newcomer,
) -> None:
    vault = newcomer.sandbox.vault
    vault.write("apps/billing", {"KEY": newcomer.make_key()})
    vault.write("hr/payroll", {"KEY": "x"})
    capabilities = {
        "secret/metadata/": {"list"},
        "secret/metadata/apps/*": {"list"},
        "secret/data/apps/*": {"read"},
    }
    vault.add_policy("few", capabilities)
    result = newcomer.call(VAULT_TOKEN=vault.add_token(("few",)))
    output = " ".join(result.stdout.split())
    assert result.exit_code == 0, result.output
    assert "run `rotator init secret/hr/NAME`" in output
    assert "vault secrets enable -path=rotator kv-v2" in output
    assert "Your token may not write secret/apps/billing" in output
    refused = newcomer.call("database/creds", "--yes", **use_other_file(newcomer))
    assert refused.exit_code == 2
    assert "is not in an engine that your token may use; usable engines: secret/" in refused.output


def test_the_state_path_never_overlaps_a_targets_secret(newcomer: Newcomer) -> None:
    newcomer.sandbox.vault.write("rotator", {"KEY": newcomer.make_key()})
    assert newcomer.call().exit_code == 0
    config = load(newcomer.file)
    assert (config.vault.state, config.targets[0].secret.path) == (
        "secret/rotator-2",
        "secret/rotator",
    )
    assert newcomer.rotator("run", "--once").exit_code == 0


def test_the_suggested_command_gives_each_user_of_a_shared_key_its_own(
    newcomer: Newcomer,
) -> None:
    key = newcomer.make_key(limit=5.0)
    newcomer.sandbox.vault.write("apps/billing", {"KEY": key})
    newcomer.sandbox.vault.write("apps/chat", {"KEY": key})
    (command,) = re.findall("`rotator (rotate .+?)`", newcomer.call().stdout)
    assert newcomer.rotator("run", "--once").exit_code == 3
    assert newcomer.rotator(*command.split()).exit_code == 0
    result = newcomer.rotator("status")
    assert result.exit_code == 0, result.output


def use_other_file(newcomer: Newcomer) -> dict[str, str]:
    """Make the next call write a different configuration file."""
    newcomer.file = newcomer.folder / "other.toml"
    return {}


@pytest.mark.parametrize("how", ["vault is gone", "Ctrl-C"])
@pytest.mark.slow
@pytest.mark.full
def test_an_interrupted_search_keeps_its_results_and_can_be_resumed(
    newcomer: Newcomer, how: str
) -> None:
    vault = newcomer.sandbox.vault
    for number in range(600):
        vault.write(f"apps/{number:03}", {"KEY": "x"})
    for number in (0, 599):
        vault.write(f"apps/{number:03}", {"KEY": newcomer.make_key()})
    program = str(EXECUTABLE)
    words = [program, "--config", str(newcomer.file), "init", "--base-url"]
    environment = {name: value for name, value in newcomer.environment.items() if value is not None}
    process = subprocess.Popen(
        [*words, newcomer.sandbox.openrouter_url],
        env={"PATH": os.environ["PATH"], **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    read = partial(newcomer.sandbox.calls.count, "vault", "GET", "/v1/secret/data/apps/*")
    eventually(lambda: read() > 100, "it reads")
    if how == "Ctrl-C":
        process.send_signal(signal.SIGINT)
    else:
        vault.sealed = True
    _, output = process.communicate(timeout=240)
    assert process.returncode == 1, output
    assert [target.name for target in load(newcomer.file).targets] == ["000"]
    assert "not searched yet" in " ".join(newcomer.file.read_text().split())
    (more,) = re.findall("To resume, run `rotator --config (.+) init (--from .+?)`", output)
    vault.sealed = False
    newcomer.file = Path(more[0])
    result = newcomer.call(*more[1].split())
    assert result.exit_code == 0, result.output
    assert [target.name for target in load(newcomer.file).targets] == ["599"]
    assert 600 <= read() < 800  # includes a few retries during the outage


def test_on_a_terminal_it_asks_for_what_is_missing(newcomer: Newcomer) -> None:
    newcomer.sandbox.vault.write("apps/billing", {"KEY": "not a key"})
    program = str(EXECUTABLE)
    words = [program, "--config", str(newcomer.file), "init", "--base-url"]
    master, slave = pty.openpty()
    process = subprocess.Popen(
        [*words, newcomer.sandbox.openrouter_url],
        env={"PATH": os.environ["PATH"], "HOME": str(newcomer.folder), "TERM": "xterm"},
        stdin=slave,
        stdout=slave,
        stderr=slave,
        start_new_session=True,
    )
    os.close(slave)
    shown = ""
    for question, answer in (
        ("without Vault?", "n"),
        ("Vault address", newcomer.sandbox.vault_url),
        ("Vault token", newcomer.sandbox.vault_token),
        ("OpenRouter management key", newcomer.sandbox.management_key),
        ("Path of the secret for your first key [secret/apps/openrouter]", ""),
        ("rotator run", None),
    ):
        while question not in " ".join(shown.split()) or not shown.rstrip(" ").endswith(
            (":", "\n")
        ):
            assert select.select([master], [], [], 30)[0], shown
            shown += os.read(master, 65536).decode()
        if answer is not None:
            os.write(master, f"{answer}\n".encode())
    with suppress(OSError):  # the other end is closed
        while part := os.read(master, 65536):
            shown += part.decode()
    os.close(master)
    assert process.wait(30) == 0, shown
    assert newcomer.sandbox.vault_token not in shown
    assert newcomer.sandbox.management_key not in shown
    assert "export VAULT_TOKEN" in shown
    assert [target.name for target in load(newcomer.file).targets] == ["openrouter"]
    kept = newcomer.folder / ".config/rotator/management-key"
    assert kept.read_text().strip() == newcomer.sandbox.management_key
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    assert f'management_key = {{ file = "{kept}" }}' in newcomer.file.read_text()


POLICY = """
path "ONE/metadata/*" { capabilities = ["list", "read"] }
path "ONE/data/*" { capabilities = ["create", "read", "update"] }
path "ONE/data/hr/*" { capabilities = ["deny"] }
path "TWO/metadata/*" { capabilities = ["list", "read"] }
path "TWO/metadata/closed" { capabilities = ["deny"] }
path "TWO/data/*" { capabilities = ["read", "update"] }
"""


@pytest.mark.slow
@pytest.mark.full
def test_init_plan_and_run_lead_from_a_thousand_secrets_to_rotated_keys(
    tmp_path: Path, real_vault: VaultServer
) -> None:
    first_mount, second_mount = (f"{word}-{uuid.uuid4().hex[:8]}" for word in ("apps", "teams"))
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    draw = random.Random(3)
    with Sandbox(seed=7, with_vault=False) as sandbox:
        newcomer = Newcomer(tmp_path, sandbox, vault=real_vault.address)
        paths = [
            f"{draw.choice(('hr', 'closed', 'a', 'b/c', 'd'))}/{number}" for number in range(1000)
        ]
        hidden = {"hr": first_mount, "closed": second_mount}
        locations = [
            (second_mount if number % 2 else first_mount, path) for number, path in enumerate(paths)
        ]
        open_ = [
            location
            for location in locations
            if hidden.get(location[1].split("/")[0]) != location[0]
        ]
        keys = {
            location: (f'field {number}: "quoted"', newcomer.make_key(limit=5.0))
            for number, location in enumerate(draw.sample(open_, 12))
        }
        for mount in (first_mount, second_mount):
            admin.sys.enable_secrets_engine("kv", mount, options={"version": "2"})

        def write(mount_and_path: tuple[str, str]) -> None:
            field, value = keys.get(mount_and_path, ("PASSWORD", "x"))
            admin.secrets.kv.v2.create_or_update_secret(
                mount_and_path[1], {"USER": "app", field: value}, mount_point=mount_and_path[0]
            )

        eventually(lambda: _try_write(write, locations[0]), "the engines are ready")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(write, locations))
        admin.sys.create_or_update_policy(
            first_mount, POLICY.replace("ONE", first_mount).replace("TWO", second_mount)
        )
        response = admin.auth.token.create(policies=[first_mount], ttl="1h")
        newcomer.environment["VAULT_TOKEN"] = response["auth"]["client_token"]
        before = sandbox.account.all_keys()

        first = newcomer.shell(f"rotator init --base-url {sandbox.openrouter_url}")
        assert "export ROTATOR_CONFIG" not in first
        plan = newcomer.shell("rotator plan --all")
        assert "12 targets: 12 ok" in plan
        assert sandbox.account.all_keys() == before
        config = load(newcomer.file)
        assert {str(target.secret) for target in config.targets} == {
            f"{mount}/{path}#{field}" for (mount, path), (field, _) in keys.items()
        }
        daemon = newcomer.start("exec rotator run")
        taken_over = partial(newcomer.shell, "rotator status --json")
        try:
            eventually(lambda: taken_over().count('"served":{"hash"') == 12, "it has every key")
            newcomer.shell(f"rotator rotate {config.targets[0].name}")
        finally:
            daemon.terminate()
            daemon.communicate(timeout=240)
        assert len(sandbox.account.all_keys()) == len(before) + 1
    for mount in (first_mount, second_mount):
        admin.sys.disable_secrets_engine(mount)
    admin.adapter.close()


def _try_write(write: Callable[[tuple[str, str]], None], mount_and_path: tuple[str, str]) -> bool:
    """Try to write a secret. A new engine rejects writes for a moment after it is mounted."""
    try:
        write(mount_and_path)
    except hvac.exceptions.InvalidRequest:
        return False
    return True
