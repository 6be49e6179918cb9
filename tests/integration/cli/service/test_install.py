"""`rotator service install` and `rotator service remove`, with stand-ins for the schedulers."""

import os
import re
import stat
import subprocess
from datetime import timedelta

import pytest

from rotator.core.monitoring.liveness import LastRun
from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from rotator.services.common import root_files
from rotator.services.schedule.install import Program
from tests.support.schedulers import PROGRAM

INSTALL = ("service", "install", "--yes")
REMOVE = ("service", "remove", "--yes")
OTHER_LINES = b"MAILTO=ada\n# caf\xe9\n\n0 3 * * * backup 100\\%\n"

every_scheduler = pytest.mark.parametrize("scheduler", ["systemd", "launchd", "cron"])


def call(stand, *arguments: str, code: int = 0, **environment: str) -> str:
    result = stand.call(*arguments, **environment)
    assert result.exit_code == code, result.output
    return result.output


@pytest.mark.table
@every_scheduler
def test_a_schedule_is_shown_installed_updated_and_removed(embedded, machine, scheduler) -> None:
    machine.use(scheduler)
    machine.crontab = OTHER_LINES
    before = machine.entries()
    config = f"# a comment\n{embedded.path.read_text()}"
    embedded.path.write_text(config)

    preview = call(embedded, "service", "install", code=1)
    assert "nothing was changed (without a terminal, add --yes)" in preview
    assert "STAND_MANAGEMENT_KEY" in preview
    assert (machine.entries(), embedded.path.read_text()) == (before, config)
    assert not list(machine.home.iterdir())

    output = call(embedded, *INSTALL)
    assert "verified" in output
    assert "Installed" in output
    assert "run `rotator notify add`" in output
    installed = machine.entries()
    new_lines = {*"".join(installed.values()).splitlines()} - {*before["crontab"].splitlines()}
    assert any(PROGRAM in line for line in new_lines)
    assert all(line.strip() in preview for line in new_lines)
    assert embedded.sandbox.management_key not in output + str(installed)
    assert not embedded.issued(), "the verification must not create the first key"
    key_file = machine.home / ".config/rotator/management-key"
    assert key_file.read_text() == f"{embedded.sandbox.management_key}\n"
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600
    assert embedded.path.read_text() == config.replace(
        'env = "STAND_MANAGEMENT_KEY"', f'file = "{key_file}"'
    )

    machine.program = Program(("/moved/rotator",))
    assert "Updated" in call(embedded, *INSTALL)
    assert machine.entries() == {
        name: text.replace(PROGRAM, "/moved/rotator") for name, text in installed.items()
    }
    assert len(machine.active_timers) == (scheduler == "systemd")
    programs = [agent["ProgramArguments"][0] for agent in machine.loaded_agents.values()]
    assert programs == ["/moved/rotator"] * (scheduler == "launchd")

    call(embedded, "service", "remove", code=1)
    embedded.path.unlink()  # the schedule of a deleted configuration can still be removed
    assert "Removed the schedule" in call(embedded, *REMOVE)
    assert (machine.entries(), machine.crontab) == (before, OTHER_LINES)
    assert not machine.active_timers
    assert not machine.loaded_agents
    assert "No schedule is installed" in call(embedded, *REMOVE)


@every_scheduler
def test_a_failed_verification_changes_nothing(embedded, machine, scheduler) -> None:
    machine.use(scheduler)
    config = embedded.path.read_text()
    output = call(embedded, *INSTALL, code=1, STAND_MANAGEMENT_KEY="mistyped")
    assert "in a scheduled run: management key: " in output
    assert "verified" not in output
    assert (machine.entries(), machine.loaded_agents) == ({}, {})
    assert embedded.path.read_text() == config
    assert not list(machine.home.rglob("management-key*"))


@pytest.mark.parametrize(
    ("scheduler", "command"),
    [
        ("systemd", "systemctl --user enable"),
        ("launchd", "launchctl enable"),
        ("launchd", "launchctl bootstrap"),
        ("cron", "crontab -l"),
    ],
)
def test_a_failure_of_the_scheduler_is_reported(embedded, machine, scheduler, command) -> None:
    machine.use(scheduler)
    machine.failures[command] = "not allowed"
    assert "failed: not allowed" in call(embedded, *INSTALL, code=1)
    assert machine.entries() == {}


def test_a_program_that_does_not_start_fails_the_verification(embedded, machine) -> None:
    machine.failures["/bin/sh"] = f"sh: 1: {PROGRAM}: not found"
    assert f"{PROGRAM}: not found" in call(embedded, *INSTALL, code=1)


def test_a_missing_login_is_named_and_fails_the_verification(stand, machine) -> None:
    output = call(stand, *INSTALL, code=1)
    assert (
        "vault.auth.token: a scheduled run does not have the variable STAND_VAULT_TOKEN" in output
    )
    machine.crontab = f"STAND_VAULT_TOKEN={stand.sandbox.vault_token}\n".encode()
    call(stand, *INSTALL)  # the operator's own choice


def test_a_missing_login_is_refused_before_the_prompt_and_the_advice_ends_it(
    stand, machine
) -> None:
    output = call(stand, "service", "install", code=1)
    assert [phrase in output for phrase in ("will be written", "export")] == [False, False]
    command, reference = re.findall("`(.*?)`", output)
    environment = {"PATH": os.defpath, **stand.environment}
    subprocess.run(["/bin/sh", "-c", command], env=environment, check=True)
    stand.path.write_text(
        stand.path.read_text().replace('{ env = "STAND_VAULT_TOKEN" }', reference)
    )
    assert "verified" in call(stand, *INSTALL)


def test_problems_that_do_not_stop_a_run_are_warnings(embedded, machine) -> None:
    hook = '[[hook]]\non = "published"\ncall = ["restart-app"]\n'
    api = '[http.api]\ntoken = { env = "SLACK_URL" }\ngroups = []\n'
    embedded.write(more=f'[notify]\nto = [{{ env = "SLACK_URL" }}]\n{hook}{api}')
    machine.write("bin/restart-app", "").chmod(0o755)  # only in the shell's PATH
    machine.write("proc/80/comm", "sshd\n")
    machine.program = Program((f"{machine.home}/.cache/uv/rotator",))
    output = call(embedded, *INSTALL, SLACK_URL="json://127.0.0.1:1")
    assert "notify.to.1: a scheduled run does not have the variable SLACK_URL" in output
    assert "in a scheduled run: hook: restart-app: not in the PATH" in output
    assert "verified" not in output
    assert "rotator notify add" not in output
    assert "no cron daemon is running" in output
    assert "is in a cache" in output
    assert "a schedule does not serve [http.api]" in output
    assert b"run --once" in machine.crontab


@pytest.mark.table
@pytest.mark.parametrize(
    ("log_format", "line"),
    [
        ("auto", r"^rotator: target billing-api: hook_failed: .*exit code 7\.$"),
        ("json", r'^\{.*"reason":"hook_failed"'),
    ],
)
def test_cron_mails_sentences_unless_json_is_set(embedded, machine, log_format, line) -> None:
    hook = '[[hook]]\non = "published"\ncall = ["/bin/sh", "-c", "exit 7"]\n'
    embedded.write(more=f'{hook}[log]\nformat = "{log_format}"\n')
    call(embedded, *INSTALL)
    command = machine.crontab.decode().split(" ", 5)[5].partition(" >/dev/null")[0]
    assert re.search(line, machine.run_shell(command, {}), re.MULTILINE)


def test_lingering_is_enabled_or_its_command_is_given(embedded, machine) -> None:
    machine.use("systemd")
    advice = "run `sudo loginctl enable-linger ada`"
    machine.failures["loginctl"] = "Access denied"
    machine.has_user_manager = False
    assert advice in call(embedded, *INSTALL, code=1)
    machine.has_user_manager = True
    output = call(embedded, *INSTALL)
    assert "the timer stops when you log out" in output
    assert advice in output
    machine.failures.clear()
    machine.has_user_manager = False  # as after `su`
    assert advice not in call(embedded, *INSTALL)
    assert (machine.root / "var/lib/systemd/linger/ada").exists()


def test_a_schedule_in_another_scheduler_is_replaced(embedded, machine) -> None:
    call(embedded, *INSTALL)
    machine.use("systemd")
    assert "This replaces a line in the crontab of ada." in call(embedded, *INSTALL)
    assert (machine.crontab, len(machine.active_timers)) == (b"", 1)


def test_each_configuration_has_its_own_schedule(embedded, machine) -> None:
    call(embedded, *INSTALL)
    first_line, first = machine.crontab, embedded.path
    embedded.path = first.rename(first.with_name("moved config.toml"))
    removal = f"run `rotator --config {first} service remove`"
    assert f"which no longer exists: {removal}" in call(embedded, *INSTALL)
    call(embedded, *REMOVE)
    assert machine.crontab == first_line
    assert removal in call(embedded, *REMOVE)


def test_an_earlier_crontab_line_is_named_and_no_schedule_is_added(embedded, machine) -> None:
    default = machine.home / ".config/rotator/config.toml"
    default.parent.mkdir(parents=True)
    default.symlink_to(embedded.path)
    machine.use("systemd")
    machine.crontab = b"@daily backup\n17 * * * * KEY=hunter2 rotator run --once\n"
    machine.write("etc/cron.d/rotator", f"0 * * * * bob rotator --config {default} run --once\n")
    machine.write("etc/cron.d/rotator.old", f"0 * * * * bob rotator --config {default} run\n")
    machine.write("etc/cron.d/bob", "0 * * * * bob rotator run --once\n")
    output = call(embedded, *INSTALL, code=3)
    assert "line 2 of the crontab of ada already runs this configuration" in output
    assert "line 1 of " + str(machine.root / "etc/cron.d/rotator already runs") in output
    assert output.count("already runs") == 2
    assert "hunter2" not in output
    assert list(machine.entries()) == ["crontab"]
    assert "line 2 of the crontab of ada still runs" in call(embedded, *REMOVE)


def test_a_running_daemon_is_named_and_no_schedule_is_added(stand, machine) -> None:
    def record_daemon(rules: str) -> None:
        now = stand.sandbox.vault.now()
        record = LastRun(
            at=now, host="web-1", next_at=now + timedelta(minutes=5), rules_digest=rules
        )
        stand.sandbox.vault.write(f"rotator/{LIVENESS_DOCUMENT}", record.to_json())

    record_daemon(stand.config().rules)
    assert "a daemon on web-1 already runs this configuration" in call(stand, *INSTALL, code=3)
    assert machine.entries() == {}
    record_daemon("other rules")
    machine.crontab = f"STAND_VAULT_TOKEN={stand.sandbox.vault_token}\n".encode()
    assert "a daemon on web-1 uses the same store" in call(stand, "service", "install", code=1)


def test_the_hardened_service_is_pointed_to_its_own_timer(embedded, machine) -> None:
    machine.use("systemd")
    wrapper = {"STATE_DIRECTORY": "/var/lib/rotator", "LOGS_DIRECTORY": "/var/log/rotator"}
    assert "enable --now rotator-once.timer" in call(embedded, *INSTALL, code=2, **wrapper)
    assert "disable --now rotator-once.timer" in call(embedded, *REMOVE, code=2, **wrapper)
    unit = f"ExecStart={PROGRAM} --config {embedded.path} run --once\n"
    machine.write("etc/systemd/system/rotator-once.service", unit)
    assert "enable --now rotator-once.timer" in call(embedded, *INSTALL, code=2)
    assert machine.entries() == {"rotator-once.service": unit}
    assert not machine.calls


@pytest.mark.parametrize("writable", ["", "bin", "links", "lib/deep/module.py", "rotator.toml"])
def test_root_schedules_nothing_that_others_can_write(
    embedded, machine, monkeypatch, writable: str
) -> None:
    folder = embedded.folder
    for name in ("bin", "links", "lib/deep"):
        (folder / name).mkdir(parents=True)
    (folder / "lib/deep/module.py").touch()
    (folder / "bin/rotator").touch()
    (folder / "links/rotator").symlink_to("../bin/rotator")
    (folder / "rotator").symlink_to("links/rotator")
    machine.program = Program((str(folder / "rotator"),), directories=(folder / "lib",))
    machine.use("systemd")
    machine.become_root()
    monkeypatch.setattr(root_files, "_TRUSTED_USERS", {0, os.geteuid()})
    monkeypatch.setattr(root_files, "_TRUSTED_GROUPS", {0, os.getegid()})
    if writable:
        (folder / writable).chmod(0o757)
        output = call(embedded, *INSTALL, code=2)
        assert f"{writable}\n" in output.partition("another user can modify ")[2]
        assert machine.entries() == {}
    else:
        call(embedded, *INSTALL)
        assert len(list(machine.root.glob("etc/systemd/system/rotator-*"))) == 2
        assert not [line for line in machine.calls if "--user" in line or "loginctl" in line]


def test_root_is_warned_about_a_hook_that_others_can_write(embedded, machine, monkeypatch) -> None:
    script = embedded.folder / "restart.sh"
    script.touch()
    script.chmod(0o757)
    with embedded.path.open("a") as config:
        config.write(f'\n[[hook]]\non = "published"\ncall = ["{script}"]\n')
    machine.program = Program((str(embedded.folder / "rotator"),))
    machine.use("systemd")
    machine.become_root()
    monkeypatch.setattr(root_files, "_TRUSTED_USERS", {0, os.geteuid()})
    monkeypatch.setattr(root_files, "_TRUSTED_GROUPS", {0, os.getegid()})
    assert "a hook runs as root, but another user can modify" in call(embedded, *INSTALL)


def test_what_no_scheduler_can_run_is_refused(embedded, machine) -> None:
    machine.program = Program(("/a\n* * * * * b/rotator",))
    assert "contains a control character" in call(embedded, *INSTALL, code=2)
    machine.program = Program((f"/{'a' * 1000}/rotator",))
    assert "cron's limit" in call(embedded, *INSTALL, code=1)
    (machine.root / "bin/crontab").unlink()
    assert "this machine has no scheduler" in call(embedded, *INSTALL, code=1)
    embedded.write(audit="-")
    assert "set `audit.path`" in call(embedded, *INSTALL, code=2)
    assert machine.entries() == {}


@pytest.mark.parametrize(
    "reference",
    ['management_key.env = "KEY"  # env = "x"', "management_key = {'env'='KEY'}\r"],
)
def test_the_key_is_moved_in_any_layout(embedded, machine, reference: str) -> None:
    usual = 'management_key = { env = "STAND_MANAGEMENT_KEY" }'
    embedded.path.write_text(embedded.path.read_text().replace(usual, reference))
    call(embedded, *INSTALL, KEY=embedded.sandbox.management_key)
    assert embedded.config().openrouter.management_key.file.name == "management-key"


def test_service_status_names_the_command_that_shows_the_schedule(embedded):
    result = embedded.call("service", "status")
    assert (result.exit_code, "`rotator status`" in result.stderr) == (2, True)
