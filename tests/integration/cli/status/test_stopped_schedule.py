"""`status` fails if steps are late because the daemon or the schedule has stopped."""

import os
from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from rotator.core.monitoring.liveness import LIVENESS_INTERVAL, LastRun
from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from tests.support.scenarios.unmanaged import make_key

pytestmark = pytest.mark.usefixtures("instant_sleep", "machine")

POLICY = 'every = "30d"\ngrace = "3d"'


def run_after(stand, *pauses: timedelta) -> None:
    for pause in pauses:
        stand.times.shift += pause
        assert stand.call("run", "--once").exit_code == 0


def status_after(stand, *arguments: str, **pause: float):
    stand.times.shift += timedelta(**pause)
    return stand.call("status", *arguments)


@pytest.fixture
def rotated(stand):
    """A target whose old key has a grace period of three days."""
    stand.write(policy=POLICY)
    stand.put(stand.make_key())
    assert stand.call("rotate", "--all").exit_code == 0
    return stand


@pytest.mark.slow
def test_status_fails_a_day_after_a_stopped_schedule_should_have_retired_a_key(rotated) -> None:
    run_after(rotated, timedelta(), timedelta(minutes=15))
    assert status_after(rotated, days=3.9).exit_code == 0
    status = status_after(rotated, days=0.2)
    assert status.exit_code == 3
    assert "has stopped, so work on billing-api has been due for more than a day" in status.stdout
    assert "has stopped" in rotated.document("status", "billing-api", code=3)["stopped_schedule"]
    assert rotated.call("plan").exit_code == 0
    rotated.call("hold", "billing-api", "--why", "change freeze")
    assert rotated.call("status").exit_code == 0
    rotated.call("release", "billing-api")
    run_after(rotated, timedelta())
    assert rotated.document("status")["stopped_schedule"] is None


def test_a_weekly_schedule_is_reported_only_after_two_missed_runs(stand) -> None:
    stand.write(policy='every = "90d"\ngrace = "3d"')
    run_after(stand, timedelta(), timedelta(weeks=1), timedelta(weeks=1))
    stand.call("rotate", "--all")
    assert status_after(stand, days=13.9).exit_code == 0
    assert status_after(stand, days=0.2).exit_code == 3


def test_runs_on_a_terminal_are_not_a_schedule(rotated, monkeypatch) -> None:
    monkeypatch.setattr(os, "isatty", lambda descriptor: descriptor == 0)
    run_after(rotated, timedelta(), timedelta(minutes=15))
    assert status_after(rotated, days=20).exit_code == 0


def test_status_fails_a_day_after_a_stopped_daemon_should_have_rotated_a_key(stand) -> None:
    stand.write(policy='every = "4d"\ngrace = "1d"\njitter = "0s"')
    run_after(stand, timedelta())
    record = LastRun(at=stand.times(), host="web-1", next_at=stand.times() + LIVENESS_INTERVAL)
    stand.sandbox.vault.write(f"rotator/{LIVENESS_DOCUMENT}", record.to_document())
    assert status_after(stand, days=4.9).exit_code == 0
    status = status_after(stand, days=0.2)
    assert (status.exit_code, "The daemon on web-1 has stopped" in status.stdout) == (3, True)


def test_an_installed_schedule_that_never_starts_is_reported(embedded, monkeypatch) -> None:
    monkeypatch.setattr(SystemClock, "now", lambda _: embedded.times())
    embedded.write(policy=POLICY)
    embedded.put(embedded.make_key())
    assert embedded.call("rotate", "--all").exit_code == 0
    installed = embedded.call("service", "install", "--yes")
    assert installed.exit_code == 0, installed.output
    status = status_after(embedded, days=5)
    assert status.exit_code == 3, status.output
    assert "The schedule (a line in the crontab of ada) is not running" in status.stdout
    embedded.call("service", "remove", "--yes")
    assert embedded.call("status").exit_code == 0


@pytest.mark.usefixtures("fixed_date")
def test_removing_the_schedule_names_the_keys_that_nothing_will_enable(embedded) -> None:
    settings = 'key = { limit = 5, limit_reset = "daily", over_limit = "disable" }'
    rule = '[unmanaged_keys]\nover_limit = "disable"'
    embedded.path.write_text(f"{embedded.path.read_text()}{settings}\n{rule}\n")
    embedded.call("run", "--once")
    revoked = make_key(embedded, "revoked", limit=5)
    for key in (embedded.served(), make_key(embedded, "helpdesk", limit=5), revoked):
        embedded.sandbox.account.spend(key, 5)
    embedded.call("run", "--once")
    embedded.call("keys", "disable", revoked)
    embedded.sandbox.account.set_disabled(revoked, disabled=False)
    embedded.call("run", "--once")
    assert '"revoked" was disabled again' in embedded.call("status").stdout
    assert embedded.call("service", "install", "--yes").exit_code == 0
    removed = embedded.call("service", "remove", "--yes")
    assert removed.exit_code == 0
    assert '"helpdesk", billing-api. Unless' in removed.stderr
    assert "revoked" not in removed.stderr
