"""The daemon rotates at the due time, and its log has that time and the pending waits."""

import logging
from datetime import datetime, timedelta

import pytest

from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.stand import eventually


def test_the_due_time_is_logged_at_the_start_and_after_a_change_of_the_policy(stand, caplog):
    def logged_days():
        lines = [line for line in caplog.records if "is due for rotation" in line.getMessage()]
        times = (datetime.fromisoformat(line.json_fields["until"]) for line in lines)
        return [round((at - stand.times()) / timedelta(days=1)) for at in times]

    assert stand.run("run", "--once").returncode == 0
    caplog.set_level("INFO")
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.write(policy='every = "10d"')
        daemon.reload()
        eventually(lambda: len(logged_days()) > 1, "the new due time")
    assert logged_days() == [30, 10]


@pytest.mark.parametrize(
    ("policy", "downtime", "text"),
    [
        ('grace = "1d"', 0, "`grace`"),
        ('grace = "1m"', 0, "`drain.quiet_for`"),
        ('grace = "1m"\ndrain.quiet_for = "1s"', 0, "`quarantine`"),
        ('grace = "1h"', 3, "is due for rotation"),
    ],
)
def test_a_pending_wait_is_explained_at_the_start(
    stand, advance_clock, caplog, policy, downtime, text
):
    stand.write(policy=policy)
    for command in ("run --once", "rotate billing-api", "run --once"):
        advance_clock(timedelta(minutes=2))
        assert stand.call(*command.split()).exit_code == 0
    advance_clock(timedelta(hours=downtime))
    logging.basicConfig(handlers=[caplog.handler], level="INFO", force=True)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
    assert caplog.text.count(text) == 1


def test_a_rotation_does_not_wait_for_the_next_heartbeat(stand):
    stand.write(policy='every = "2m"')
    stand.path.write_text(stand.path.read_text().replace('"100ms"', '"1m"'))
    with running(stand, stand.times) as daemon:
        wait_until_resynced(daemon)
        first = stand.served()
        due_at = daemon.state.registry.report("billing-api").wake_at
        stand.times.advance(due_at - stand.times() - timedelta(seconds=1))
        daemon._reconciler.enqueue_due()  # as the last heartbeat before the due time does
        eventually(lambda: stand.served() != first, "the rotation", seconds=30)


def test_the_timer_for_the_next_due_target_waits_at_least_a_second(stand, monkeypatch):
    with running(stand) as daemon:
        wait_until_resynced(daemon)
    delays = []
    reconciler = daemon._reconciler
    soon = timedelta(milliseconds=1)
    monkeypatch.setattr(daemon.state.registry, "find_next_wake_time", lambda now: now + soon)
    monkeypatch.setattr(reconciler._scheduler, "run_after", lambda delay, *_: delays.append(delay))
    reconciler.enqueue_due()
    assert delays == [timedelta(seconds=1)]
