"""A typical case of each command. `tests/integration/cli/` has the other cases."""

import re
import shutil
import subprocess
import urllib.request

import click
import pytest

from rotator import __version__
from rotator.cli.app import cli
from rotator.sandbox.openrouter import key_hash
from tests.support.command_line import run_cli
from tests.support.docs.documented_commands import run
from tests.support.paths import EXECUTABLE
from tests.support.scenarios.customers import GROUP
from tests.support.schedulers import FakeMachine
from tests.support.stand import FIELD, Stand

pytestmark = pytest.mark.usefixtures("_work_in_the_stand_s_directory")

REPORTS = {
    "audit verify": "no problems",
    "check": "one target with a working key",
    "generate service-config": 'name = "billing-api"',
    "history": "billing-api",
    "keys": "billing-api",
    "plan": "billing-api",
    "spend": "billing-api",
    "status": "billing-api",
    "vault-policy": 'path "secret/data/apps/billing-api"',
}
"""The commands that report on an installation, each with a part of its output."""

TEXTS = {
    "completion bash": "_ROTATOR_COMPLETE",
    "docs rotation": "Guarantees",
    "generate alerts": "alert: RotatorAbsent",
    "generate config": "[openrouter]",
    "generate dashboard": '"panels"',
    "generate examples --output examples": "openrouter_key.py",
    "generate logrotate": "audit.jsonl",
    "help rotate": "--compromised",
    "version": __version__,
}
"""The commands that need no configuration, each with a part of its output."""

COVERED = {*REPORTS, *TEXTS}


def covers(*commands):
    """Record that the decorated test runs these commands."""
    COVERED.update(commands)
    return lambda test: test


def list_commands(group):
    for name in group.list_commands(click.Context(group)):
        command = group.get_command(click.Context(group), name)
        is_group = isinstance(command, click.Group)
        if not is_group or command.invoke_without_command:
            yield name
        if is_group:
            yield from (f"{name} {subcommand}" for subcommand in list_commands(command))


def test_every_command_has_a_case_in_this_file():
    commands = list(list_commands(cli))
    assert "customer add" in commands
    lacks_case = lambda name: not any(f"{line} ".startswith(f"{name} ") for line in COVERED)  # noqa: E731
    assert list(filter(lacks_case, commands)) == []


@pytest.fixture
def _work_in_the_stand_s_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def serving(stand):
    """A stand whose target has its first key."""
    run(stand, "rotator run --once")
    return stand


def works(stand, key):
    return stand.sandbox.account.works(key_hash(key))


@pytest.mark.parametrize(("command", "expected"), REPORTS.items(), ids=REPORTS)
def test_a_report_describes_the_installation_and_changes_no_key(serving, command, expected):
    keys = serving.issued()
    assert expected in run(serving, f"rotator {command}").stdout
    assert serving.issued() == keys


@pytest.mark.parametrize(("command", "expected"), TEXTS.items(), ids=TEXTS)
def test_a_text_is_printed(command, expected):
    result = run_cli(*command.split())
    assert result.exit_code == 0, result.output
    assert expected in result.output


@covers("generate systemd", "generate wrapper")
def test_the_service_s_files_name_its_program_and_configuration(stand, monkeypatch):
    # The real service could not read a configuration in a temporary directory.
    monkeypatch.setattr("rotator.services.generate.systemd._find_obstacle", lambda _: None)
    run(stand, "rotator generate service-config --output etc")
    config = stand.folder / "etc/config.toml"
    for name in ("systemd", "wrapper"):
        result = run_cli("--config", config, "generate", name, "--executable", "/bin/sh")
        assert result.exit_code == 0, result.output
        assert str(config) in result.stdout


@covers("run", "rotate", "rollback", "retire")
def test_a_rotation_is_undone_and_the_withdrawn_key_is_retired(serving):
    first = serving.value()
    run(serving, "rotator rotate NAME")
    second = serving.value()
    assert second != first
    assert (works(serving, first), works(serving, second)) == (True, True)
    run(serving, "rotator rollback NAME")
    assert serving.value() == first
    run(serving, "rotator retire NAME")
    assert (works(serving, first), works(serving, second)) == (True, False)


@covers("leaked")
def test_a_leaked_key_is_replaced_and_revoked(serving):
    leaked = serving.value()
    assert serving.run("leaked", "--yes", given=leaked).returncode == 0
    assert (works(serving, leaked), works(serving, serving.value())) == (False, True)


@covers("hold", "release")
def test_a_held_target_is_not_rotated_until_its_release(serving):
    first = serving.value()
    run(serving, "rotator hold NAME --why audit")
    run(serving, "rotator run --once --force")
    assert serving.value() == first
    run(serving, "rotator release NAME")
    run(serving, "rotator run --once --force")
    assert serving.value() != first


@covers("adopt")
def test_an_existing_key_is_adopted(stand):
    stand.put(key := stand.make_key())
    run(stand, "rotator adopt NAME")
    (target,) = stand.document("status")["targets"]
    assert target["served"]["hash"] == key_hash(key)


@covers("keys disable", "keys enable", "keys limit")
def test_an_unmanaged_key_is_limited_disabled_and_enabled(serving):
    key = serving.make_key()
    run(serving, "rotator keys limit HASH 50/month --yes", HASH=key_hash(key)[:12])
    assert serving.issued()[key_hash(key)]["limit"] == 50
    run(serving, "rotator keys disable HASH --yes", HASH=key_hash(key)[:12])
    assert not works(serving, key)
    run(serving, "rotator keys enable HASH", HASH=key_hash(key)[:12])
    assert works(serving, key)


@covers("add", "deliver", "remove")
def test_an_application_s_file_gets_each_new_key_until_it_is_removed(embedded):
    file = embedded.folder / "shop.env"
    file.write_text(f"{FIELD}={embedded.make_key()}\n")
    first = file.read_text()
    run(embedded, "rotator add shop.env --name shop --restart 'touch restarted' --yes")
    run(embedded, "rotator rotate shop")
    assert file.read_text() != first
    (embedded.folder / "restarted").unlink()
    run(embedded, "rotator deliver shop")
    assert (embedded.folder / "restarted").exists()
    run(embedded, "rotator remove shop --yes")
    assert 'name = "shop"' not in embedded.path.read_text()
    assert works(embedded, file.read_text().strip().partition("=")[2])


@covers("init")
def test_init_finds_a_key_in_vault(stand):
    stand.put(stand.make_key(), "shop")
    sandbox = stand.sandbox
    environment = {
        "VAULT_ADDR": sandbox.vault_url,
        "VAULT_TOKEN": sandbox.vault_token,
        "OPENROUTER_MANAGEMENT_KEY": sandbox.management_key,
    }
    options = ("--yes", "--base-url", sandbox.openrouter_url)
    result = run_cli("--config", "new.toml", "init", *options, env=environment)
    assert result.exit_code == 0, result.output
    assert 'secret = "secret/apps/shop"' in (stand.folder / "new.toml").read_text()


@covers("selftest")
@pytest.mark.usefixtures("instant_sleep")
def test_the_selftest_passes_and_deletes_its_keys(stand):
    assert " 0 failed" in run(stand, "rotator selftest --yes").stdout
    assert {key["deleted"] for key in stand.issued().values()} == {True}


@covers("uninstall")
def test_uninstalling_removes_the_state_and_keeps_the_key(serving):
    run(serving, "rotator uninstall --yes")
    assert [path for path in serving.sandbox.vault.secrets if "rotator/" in path] == []
    assert works(serving, serving.value())


@covers("customer add", "customer set", "customer suspend", "customer resume", "customer end")
def test_a_customer_s_key_follows_each_change(stand):
    stand.write([], more=f"{GROUP}max_limit = 100\n")

    def change(command):
        run(stand, f"rotator customer {command}")
        (key,) = stand.issued().values()
        return key["limit"], key["disabled"]

    assert change("add acme") == (20, False)
    assert change("set acme --limit 50/month") == (50, False)
    assert change("suspend acme") == (50, True)
    assert change("resume acme") == (50, False)
    assert change("end acme") == (50, True)


@covers("customer refill")
def test_a_refill_gives_the_whole_limit_again(stand):
    stand.write([], more=GROUP)
    run(stand, "rotator customer add acme")
    (key,) = stand.issued()
    stand.sandbox.account.spend(key, 15)
    run(stand, "rotator customer refill acme")
    assert stand.issued()[key]["limit"] == 35


@covers("customer credit")
def test_a_payment_is_added_to_the_limit_once(stand):
    stand.write([], more=GROUP)
    run(stand, "rotator customer add acme")
    for _ in range(2):
        run(stand, "rotator customer credit acme --amount 10 --expires period_end --id pi_1")
    assert [key["limit"] for key in stand.issued().values()] == [30]


@covers("customer import", "customer list")
def test_customers_are_imported_and_listed(stand):
    stand.write([], more=GROUP)
    (stand.folder / "customers.csv").write_text("customer\nacme\nglobex\n")
    run(stand, "rotator customer import customers.csv")
    assert re.search(r"(?s)acme.*globex", run(stand, "rotator customer list").stdout)


@covers("notify add", "notify list", "notify test", "notify remove")
def test_a_destination_is_added_tested_and_removed(embedded, receiver, monkeypatch):
    FakeMachine(embedded.folder, monkeypatch)
    run(embedded, "rotator notify add --yes", given=receiver.url)
    assert "notify-url" in run(embedded, "rotator notify list").stdout
    run(embedded, "rotator notify test")
    assert len(receiver.messages) == 2
    run(embedded, "rotator notify remove 1 --yes")
    assert "notify-url" not in embedded.path.read_text()


@covers("service install", "service remove")
def test_a_schedule_is_installed_and_removed(embedded, monkeypatch):
    machine = FakeMachine(embedded.folder, monkeypatch)
    run(embedded, "rotator service install --yes")
    assert b"--once" in machine.crontab
    run(embedded, "rotator service remove --yes")
    assert b"--once" not in (machine.crontab or b"")


@covers("store backup", "store restore", "store move")
def test_the_embedded_store_is_restored_and_moved(embedded):
    run(embedded, "rotator run --once")
    key = embedded.value()
    run(embedded, "rotator store backup backup.db")
    shutil.rmtree(embedded.store)
    run(embedded, "rotator store restore backup.db --yes")
    assert embedded.value() == key
    run(embedded, "rotator store move moved --yes")
    assert key in (embedded.folder / "moved/secret/apps/billing-api.env").read_text()


@covers("store move-to-vault")
def test_the_embedded_store_is_moved_to_vault(embedded):
    (embedded.folder / "vault").mkdir()
    in_vault = Stand(embedded.folder / "vault", embedded.sandbox, embedded.times)
    run(embedded, "rotator run --once")
    run(embedded, f"rotator store move-to-vault {in_vault.path} --yes")
    assert in_vault.value() == embedded.value()


@covers("sandbox")
def test_the_sandbox_serves_a_simulated_openrouter():
    with subprocess.Popen([EXECUTABLE, "sandbox"], stdout=subprocess.PIPE, text=True) as sandbox:
        try:
            output = ""
            while "Serving" not in output:
                line = sandbox.stdout.readline()
                assert line, output
                output += line
            url = re.search(r"OpenRouter +(http://127\S+)", output)[1]
            bearer = "Bearer " + re.search(r"Management key +(\S+)", output)[1]
            request = urllib.request.Request(f"{url}/keys", headers={"Authorization": bearer})
            with urllib.request.urlopen(request) as response:
                assert b'"data"' in response.read()
        finally:
            sandbox.terminate()


@covers("demo")
def test_the_demo_rotates_keys_without_a_failed_request():
    command = [EXECUTABLE, "demo", "--seconds", "5"]
    demo = subprocess.run(command, capture_output=True, text=True, check=False)
    assert demo.returncode == 0, demo.stdout + demo.stderr
    assert "applications, 0 failed" in demo.stdout
