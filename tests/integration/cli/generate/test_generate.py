"""`rotator generate`: the shipped files, filled in for an installation."""

import os
import re
import shlex
import stat
import subprocess
import tomllib
from pathlib import Path

import click
import pytest
from click.testing import Result

from rotator.cli.app import cli
from rotator.services.common.root_files import find_modifiable_part
from rotator.services.generate import systemd
from tests.support.command_line import run_cli
from tests.support.paths import ROOT
from tests.support.stand import Stand

VAULT = """\
[vault]
address = "http://127.0.0.1:1"
auth = { method = "token", token = { env = "VAULT_TOKEN" } }
state = "rotator/prod"
"""
STORE = '[store]\npath = "/home/me/store"\n'
CONFIG = """\
instance = "prod"

[openrouter]
base_url = "http://127.0.0.1:1"
management_key = { env = "KEY" }    # my comment

BACKEND
[audit]
path = "/home/me/audit.jsonl"

[notify]
to = [{ credential = "slack" }, { file = "/home/me/mail" }]

[[target]]
name = "billing"
secret = "secret/billing"
"""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "config.toml"
    path.write_text(CONFIG.replace("BACKEND", VAULT))
    return path


@pytest.fixture
def visible(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Treat the test's private directory as one that the service can read."""
    find = systemd._find_obstacle
    monkeypatch.setattr(
        systemd, "_find_obstacle", lambda path: None if tmp_path in path.parents else find(path)
    )


def generate(config: Path, *arguments: object) -> Result:
    return run_cli("--config", config, "generate", *arguments)


@pytest.mark.parametrize(
    ("what", "source"),
    [
        ("config", "config.example.toml"),
        ("alerts", "deploy/prometheus/rules.yaml"),
        ("dashboard", "deploy/grafana/rotator.json"),
        ("logrotate", "deploy/systemd/rotator.logrotate"),
    ],
)
def test_shipped_files_are_printed_without_a_configuration(what: str, source: str) -> None:
    assert generate(Path("/missing"), what).stdout == (ROOT / source).read_text()


def test_a_different_file_is_overwritten_only_with_force(config: Path, tmp_path: Path) -> None:
    output = tmp_path / "examples"
    edited, deleted = output / "vault-agent.hcl", output / "copy_key.sh"
    assert generate(config, "examples", "--output", output).exit_code == 0
    assert "wrote" not in generate(config, "examples", "--output", output).stdout
    edited.write_text("mine")
    deleted.unlink()
    refused = generate(config, "examples", "--output", output)
    assert refused.exit_code == 1
    assert f"{edited}; add --force" in refused.stderr
    assert (edited.read_text(), deleted.exists()) == ("mine", False)
    assert generate(config, "examples", "--output", output, "--force").exit_code == 0
    assert edited.read_text() == (ROOT / "examples/vault-agent.hcl").read_text()


def test_the_service_can_read_what_is_written_under_a_strict_umask(
    config: Path, tmp_path: Path
) -> None:
    previous = os.umask(0o077)
    try:
        generate(config, "service-config", "--output", tmp_path / "etc")
    finally:
        os.umask(previous)
    modes = [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("etc", "etc/config.toml")]
    assert modes == [0o755, 0o644]


@pytest.mark.usefixtures("visible")
@pytest.mark.parametrize(("what", "files"), [("systemd", 3), ("wrapper", 1)])
def test_units_name_the_program_the_configuration_and_its_credentials(
    config: Path, tmp_path: Path, what: str, files: int
) -> None:
    config.write_text(CONFIG.replace("BACKEND", STORE))
    result = generate(config, what, "--executable", tmp_path / "program")
    assert result.stdout.count(str(tmp_path / "program")) == files
    assert result.stdout.count(str(config)) == files
    assert re.findall(r"LoadCredentialEncrypted=(\S+)", result.stdout) == ["slack"] * files
    unusable = re.findall(r"^rotator: ([\w.]+):", result.stderr, re.MULTILINE)
    assert unusable == ["openrouter.management_key", "notify.to.2", "store.path", "audit.path"]


@pytest.mark.usefixtures("visible")
@pytest.mark.parametrize(
    ("executable", "cause"),
    [
        ("/home/me/.local/bin/rotator", "is in /home, which the hardened unit hides"),
        ("/opt/my programs/rotator", "contains a space"),
        ("/opt/missing/rotator", "No such file"),
    ],
)
def test_a_program_that_the_service_cannot_run_is_refused(
    config: Path, executable: str, cause: str
) -> None:
    result = generate(config, "systemd", "--executable", executable)
    assert (result.exit_code, result.stdout) == (2, "")
    assert cause in result.stderr
    assert "python3.15 -m venv /opt/rotator" in result.stderr


@pytest.mark.usefixtures("visible")
@pytest.mark.parametrize("name", ["config.toml", "program"])
def test_a_file_that_other_users_can_modify_gets_a_warning(
    config: Path, tmp_path: Path, name: str
) -> None:
    (tmp_path / "program").touch()
    (tmp_path / name).chmod(0o666)
    result = generate(config, "systemd", "--executable", tmp_path / "program")
    assert result.exit_code == 0
    assert f"other than root can modify {tmp_path / name}," in " ".join(result.stderr.split())


def test_a_file_is_modifiable_through_its_directory(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/bin/sh")
    tmp_path.chmod(0o777)
    assert find_modifiable_part(tmp_path / "link") == tmp_path
    assert find_modifiable_part(Path("/bin/sh")) is None


def test_a_configuration_that_the_service_cannot_read_is_refused(config: Path) -> None:
    config.chmod(0o600)
    result = generate(config, "systemd", "--executable", "/bin/sh")
    assert result.exit_code == 2
    assert "generate service-config --output /etc/rotator" in result.stderr


@pytest.mark.usefixtures("visible")
def test_the_wrapper_never_replaces_the_program(config: Path, tmp_path: Path) -> None:
    program = tmp_path / "rotator"
    program.write_text("the program")
    result = generate(config, "wrapper", "--executable", program, "-o", tmp_path, "--force")
    assert (result.exit_code, program.read_text()) == (2, "the program")


@pytest.mark.parametrize(
    ("platform", "management_key", "method", "audit"),
    [
        ("systemd", {"credential": "rotator.management-key"}, "approle", "/var/log/rotator/audit.jsonl"),
        ("container", {"file": "/etc/rotator/management-key"}, "approle", "-"),
        ("kubernetes", {"vault": "rotator/root#management_key"}, "kubernetes", "-"),
    ],
)  # fmt: skip
def test_the_configuration_is_adapted_once_and_keeps_its_comments(
    config: Path, platform: str, management_key: dict[str, str], method: str, audit: str
) -> None:
    result = generate(config, "service-config", "--for", platform)
    adapted = tomllib.loads(result.stdout)
    assert adapted["openrouter"]["management_key"] == management_key
    assert (adapted["vault"]["auth"]["method"], adapted["audit"]["path"]) == (method, audit)
    assert adapted.get("http") == (None if platform == "systemd" else {"listen": "0.0.0.0:9464"})
    assert "# my comment" in result.stdout
    assert re.search(r"provide notify.to.2 as .*notify-to-2 .*/home/me/mail", result.stderr)
    config.write_text(result.stdout)
    again = generate(config, "service-config", "--for", platform)
    assert (again.stdout, again.stderr) == (result.stdout, "")


def test_a_token_file_that_an_agent_renews_can_be_kept(config: Path) -> None:
    config.write_text(config.read_text().replace('env = "VAULT_TOKEN"', 'file = "/run/token"'))
    adapted = tomllib.loads(generate(config, "service-config", "--keep-token").stdout)
    assert adapted["vault"]["auth"] == {"method": "token", "token": {"file": "/run/token"}}


@pytest.mark.parametrize(("instance", "role"), [("main", "rotator"), ("test", "rotator-test")])
def test_the_kubernetes_login_has_the_installation_s_own_role(config: Path, instance, role) -> None:
    config.write_text(config.read_text().replace('instance = "prod"', f'instance = "{instance}"'))
    adapted = tomllib.loads(generate(config, "service-config", "--for", "kubernetes").stdout)
    assert adapted["vault"]["auth"]["role"] == role


def test_kubernetes_keeps_an_approle_login_and_prints_the_alternative(config: Path) -> None:
    from_token = tomllib.loads(generate(config, "service-config", "--for", "kubernetes").stdout)
    config.write_text(generate(config, "service-config").stdout)
    result = generate(config, "service-config", "--for", "kubernetes")
    assert tomllib.loads(result.stdout)["vault"]["auth"]["method"] == "approle"
    (setting,) = re.findall(r"AppRole login is kept.*`(.*)`", result.stderr)
    assert tomllib.loads(setting)["auth"] == from_token["vault"]["auth"]


def test_a_wrapped_secret_id_is_kept_with_a_warning(config: Path) -> None:
    plain = generate(config, "service-config")
    assert "vault.auth.wrapped" not in plain.stderr
    config.write_text(plain.stdout.replace('"approle"', '"approle", wrapped = true'))
    result = generate(config, "service-config")
    assert tomllib.loads(result.stdout)["vault"]["auth"]["wrapped"] is True
    assert "vault.auth.wrapped is kept, but a wrapped secret ID works only once" in result.stderr


def test_the_embedded_store_must_move_and_is_refused_on_kubernetes(config: Path) -> None:
    config.write_text(CONFIG.replace("BACKEND", STORE))
    result = generate(config, "service-config")
    assert tomllib.loads(result.stdout)["store"] == {"path": "/var/lib/rotator"}
    assert "store move /var/lib/rotator" in result.stderr
    assert "needs Vault" in generate(config, "service-config", "--for", "kubernetes").stderr


HOST_PATHS = """\
files = ["/srv/app/.env"]
imported_from = ["/home/me/.env", "/srv/old/.env"]

[[hook]]
on = "published"
call = ["/opt/restart"]
directory = "/home/me/app"
path = "/root/bin:/usr/bin:/opt/node/bin"
"""


@pytest.mark.parametrize(
    ("platform", "named"),
    [
        ("systemd", "/srv/app/.env /home/me/.env /home/me/app /root/bin"),
        ("container", "/srv/app/.env /home/me/.env /srv/old/.env /opt/restart /home/me/app /root/bin /opt/node/bin"),
    ],
)  # fmt: skip
def test_paths_that_the_service_may_not_see_are_kept_and_named(
    config: Path, platform: str, named: str
) -> None:
    config.write_text(config.read_text() + HOST_PATHS)
    result = generate(config, "service-config", "--for", platform)
    assert HOST_PATHS in result.stdout
    steps = re.findall(
        r"^rotator: (?:\w+ of billing|hook).*? (/[^ ,]+)", result.stderr, re.MULTILINE
    )
    assert steps == named.split()


def test_a_certificate_in_a_home_directory_is_to_be_moved(config: Path) -> None:
    config.write_text(config.read_text().replace("[vault]", '[vault]\nca_cert = "/home/me/ca.pem"'))
    (step,) = (
        line for line in generate(config, "service-config").stderr.splitlines() if "ca.pem" in line
    )
    assert step.endswith(
        "move the file to a directory such as /etc/rotator, and change the setting"
    )


@pytest.mark.parametrize("what", [["service-config"], ["systemd", "--executable", "/bin/sh"]])
def test_a_suggested_command_works_with_a_space_in_the_path(
    tmp_path: Path, what: list[str]
) -> None:
    config = tmp_path / "my $config.toml"
    config.write_text(CONFIG.replace("BACKEND", STORE))
    (command,) = re.findall(r"`(rotator --config .*?)`", generate(config, *what).stderr)
    assert shlex.split(command)[2] == str(config)


def test_a_reference_with_dotted_keys_is_adapted_in_that_form(config: Path) -> None:
    config.write_text(config.read_text().replace('_key = { env = "KEY" }', '_key.env = "KEY"'))
    result = generate(config, "service-config")
    assert '# my comment\nmanagement_key.credential = "rotator.management-key"\n' in result.stdout
    assert '"KEY"' not in result.stdout


def test_the_delivery_page_links_to_every_shipped_example() -> None:
    page = (ROOT / "docs/delivery.md").read_text(encoding="utf-8")
    examples = [path for path in (ROOT / "examples/delivery").rglob("*") if path.is_file()]
    assert examples
    assert [path for path in examples if f"(../{path.relative_to(ROOT)})" not in page] == []


@pytest.mark.parametrize(
    ("listing", "code", "output"),
    [("echo a; echo b", 0, "compose up -d --no-deps a b\n"), ("echo", 0, ""), ("exit 1", 1, "")],
)
def test_the_compose_example_recreates_only_running_services(tmp_path, listing, code, output):
    docker = tmp_path / "docker"
    docker.write_text(f'#!/bin/sh\nif [ "$2" = ps ]; then {listing}; else echo "$*"; fi\n')
    docker.chmod(0o755)
    unit = (ROOT / "examples/delivery/compose/billing-restart.service").read_text()
    command = unit.partition("ExecStart=")[2].replace("\\\n", " ").replace("$$", "$")
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    result = subprocess.run(
        shlex.split(command), env=environment, capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout) == (code, output)


def test_the_example_hook_passes_the_key_to_gh_on_standard_input(embedded, tmp_path: Path) -> None:
    gh, token, call = tmp_path / "gh", tmp_path / "token", tmp_path / "call"
    gh.write_text(f'#!/bin/sh\necho "$* with $GH_TOKEN: $(cat)" > {call}\n')
    gh.chmod(0o755)
    token.write_text("T\n")
    assert embedded.call("run", "--once").exit_code == 0
    script = ROOT / "examples/delivery/github-secret"
    embedded.write(more=f'[[hook]]\non = "published"\ncall = ["{script}", "{token}", "a/b"]\n')
    result = embedded.call("rotate", "billing-api", PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert result.exit_code == 0, result.output
    expected = f"secret set OPENROUTER_API_KEY --repo a/b with T: {embedded.value()}\n"
    assert call.read_text() == expected


def test_the_wrapper_knows_each_flag_of_the_commands_that_take_a_file() -> None:
    """The wrapper takes any other option for one with a value, and would miss a file after it."""
    wrapper = (ROOT / "deploy/systemd/rotator-admin").read_text(encoding="utf-8")
    context = click.Context(cli)
    commands = [
        cli.get_command(context, "customer").commands["import"],
        cli.get_command(context, "audit").commands["verify"],
        *cli.get_command(context, "store").commands.values(),
    ]
    flags = {
        name
        for command in commands
        for option in command.params
        if getattr(option, "is_flag", False)
        for name in option.opts
    }
    assert "--dry-run" in flags
    assert flags - set(re.findall(r" (-[\w-]+)(?= \||\) ;;)", wrapper)) == set()


def test_the_policy_for_a_generated_container_configuration_allows_the_expiry_lookup(
    stand: Stand,
) -> None:
    stand.path.write_text(stand.call("generate", "service-config", "--for", "container").stdout)
    assert "auth/approle/role/+/secret-id/lookup" in stand.call("vault-policy").stdout


@pytest.mark.usefixtures("visible")
def test_units_load_the_credential_of_an_urgent_destination(config: Path, tmp_path: Path) -> None:
    urgent = '[notify]\nurgent = [{ credential = "pager" }]'
    config.write_text(config.read_text().replace("[notify]", urgent))
    result = generate(config, "systemd", "--executable", tmp_path / "program")
    assert "LoadCredentialEncrypted=pager" in result.stdout


CUSTOMER_API = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
max_limit = 100

[http.api]
token = { env = "API_TOKEN" }
groups = ["customers"]
"""


@pytest.mark.parametrize(
    ("platform", "path"),
    [
        ("container", "/etc/rotator/http-api-token"),
        ("kubernetes", "/run/secrets/rotator/http-api-token"),
    ],
)
def test_the_customer_api_leaves_loopback_only_if_the_configuration_allows_it(
    config: Path, platform: str, path: str
) -> None:
    config.write_text(config.read_text() + CUSTOMER_API)
    refused = generate(config, "service-config", "--for", platform)
    assert (refused.exit_code, refused.stdout) == (2, "")
    message = " ".join(refused.stderr.split())
    assert "because a container listens on all its addresses" in message
    assert f"set insecure = true in that table; see `rotator docs install-{platform}`" in message

    config.write_text(config.read_text() + "insecure = true\n")
    result = generate(config, "service-config", "--for", platform)
    assert tomllib.loads(result.stdout)["http"]["api"]["token"] == {"file": path}
    assert f"provide http.api.token as file {path}" in result.stderr


@pytest.mark.usefixtures("visible")
@pytest.mark.parametrize("what", ["systemd", "wrapper"])
def test_under_systemd_the_customer_api_stays_on_loopback_and_its_token_is_a_credential(
    config: Path, tmp_path: Path, what: str
) -> None:
    config.write_text(config.read_text() + CUSTOMER_API)
    config.write_text(generate(config, "service-config").stdout)
    api = {"token": {"credential": "rotator.http-api-token"}, "groups": ["customers"]}
    assert tomllib.loads(config.read_text())["http"] == {"api": api}
    result = generate(config, what, "--executable", tmp_path / "program")
    assert "LoadCredentialEncrypted=rotator.http-api-token" in result.stdout
