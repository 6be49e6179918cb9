"""`status`, `check` and `add` say whether a schedule is missing or still installed."""

import re
from datetime import timedelta

import pytest

from rotator.core.monitoring.liveness import LastRun
from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from rotator.sandbox.demo.story import NEXT_STEPS
from tests.support.docs.guides import blocks

ADVICE = "`rotator service install`"


def last_run_check(stand) -> dict:
    (check,) = (check for check in stand.document("check")["checks"] if check["name"] == "last run")
    return check


def test_a_new_installation_gets_advice_that_changes_no_exit_code(embedded, machine) -> None:
    for command in (["status"], ["check", "--strict"]):
        result = embedded.call(*command)
        assert (result.exit_code, ADVICE in result.stdout) == (0, True), result.output
    embedded.call("run", "--once")
    assert ADVICE not in embedded.call("status").stdout + embedded.call("check").stdout


@pytest.mark.slow
def test_a_missing_or_stale_record_names_the_command(stand, machine) -> None:
    stand.call("rotate", "--all")
    stale = LastRun(at=stand.sandbox.vault.now() - timedelta(days=3), host="web-1")
    for record in ({}, stale.to_json()):
        stand.sandbox.vault.write(f"rotator/{LIVENESS_DOCUMENT}", record)
        status = stand.call("status")
        assert (status.exit_code, ADVICE in status.stdout) == (0, True)
        assert ADVICE in last_run_check(stand)["hint"]


def test_with_vault_the_daemon_and_its_guides_come_first(stand, machine) -> None:
    stale = LastRun(at=stand.sandbox.vault.now() - timedelta(days=3), host="web-1")
    guides = "docs index vault-and-servers"
    for record in ({}, stale.to_json()):
        stand.sandbox.vault.write(f"rotator/{LIVENESS_DOCUMENT}", record)
        for command in ("check", "plan", "status", "--help"):
            before, _, _ = stand.call(command).stdout.partition("service install")
            assert re.search(f"rotator run.*rotator {guides}", before, re.DOTALL), command
        assert last_run_check(stand)["warning"] == bool(record)
    assert re.search(f"{guides}.*rotator selftest.*rotator run", "".join(NEXT_STEPS))
    assert "install-systemd" in stand.call(*guides.split()).stdout


def test_an_installed_schedule_is_named_before_its_first_run(embedded, machine) -> None:
    embedded.call("rotate", "--all")
    embedded.call("service", "install", "--yes")
    advice = "waiting for the first scheduled run (a line in the crontab of ada)"
    assert advice in embedded.call("status").stdout
    assert advice in last_run_check(embedded)["detail"]


def test_add_names_the_command_until_a_schedule_is_installed(embedded, machine) -> None:
    file = embedded.folder / "app.env"
    file.write_text(f"OPENROUTER_API_KEY={embedded.make_key()}\n")
    steps = embedded.call("add", str(file), "--yes").stdout
    quickstart = "".join(blocks("quickstart.md"))
    for text in (steps, quickstart):
        assert text.index(" selftest") < text.index(" service install")
    check = embedded.call("check", "--strict")
    assert (check.exit_code, ADVICE in check.stdout) == (0, True), check.output
    embedded.call("service", "install", "--yes")
    repeated = embedded.call("add", str(file), "--yes")
    assert (repeated.exit_code, "service install" in repeated.stdout) == (0, False)
