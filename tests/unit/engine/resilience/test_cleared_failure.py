"""Other work's success does not restart the hour after which a failure is notified."""

from copy import replace

import pytest

from rotator.core.ledger.edits import SetOwnDisable
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import DeliverKey, UpdateLedger
from rotator.core.model.cleared_failure import find_cleared_failure, find_previous_failure
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.daemon.once import run_once
from rotator.engine.operations.rotate import rotate_key
from tests.support.engine.harness import target
from tests.support.samples.builders import NOW, A, ledger, snapshot
from tests.unit.engine.resilience.lasting import HOUR, LastingHarness

DAY = 24 * HOUR
LOOKUP, DISABLE, DELETE = "openrouter.get", "openrouter.disable", "openrouter.delete"


def run_daily(harness, days=1):
    harness.run_schedule(days * DAY, every=DAY)


@pytest.mark.parametrize("call", [LOOKUP, DISABLE, DELETE])
def test_a_failure_is_notified_once_although_every_run_rotates(call):
    harness = LastingHarness(targets=(target(),))
    harness.run()
    harness.fail(call, harness.add_old_keys(1)[0])
    run_daily(harness, 2 if call == DELETE else 1)
    since = harness.ledger().failure.since
    assert not harness.alerts
    for _ in range(4):
        served = harness.served_hash()
        run_daily(harness)
        assert harness.served_hash() != served
        assert harness.ledger().failure.since == since
        assert harness.alerts["failing"] == 1


def test_another_old_keys_step_restarts_the_backoff_but_not_the_hour():
    harness = LastingHarness()
    stuck, other = harness.add_old_keys(2)
    harness.fail(DISABLE, stuck)
    run_daily(harness)
    since = harness.ledger().failure.since
    run_daily(harness)
    assert not harness.list_working([other])
    assert (harness.ledger().failure.since, harness.ledger().failure.count) == (since, 1)
    assert harness.alerts["failing"] == 1


def test_forced_runs_keep_the_hour_and_let_the_old_keys_take_turns():
    harness = LastingHarness()
    keys = harness.add_old_keys(1)
    harness.fail(DISABLE, keys[0])
    starts = set()
    for _ in range(4):
        keys.append(harness.served_hash())
        harness.clock.advance(DAY)
        harness.process.boot()
        result = run_once(harness.context, harness.targets, 1, forced_by="cron")
        starts.add(result.reports["app"].failure.since)
    assert len(starts) == 1
    assert harness.list_working(keys) == [keys[0], keys[-1]]


def test_a_daemon_keeps_the_hour_after_another_process_has_rotated():
    harness = LastingHarness()
    harness.fail(DISABLE, harness.add_old_keys(1)[0])
    harness.clock.advance(DAY)
    since = harness.run().failure.since
    harness.clock.advance(HOUR / 2)
    harness.command(rotate_key, OperatorRequest())
    assert harness.ledger().failure is None
    assert harness.run().failure.since == since


def test_a_brief_failure_of_another_key_does_not_continue_one_that_has_ended():
    harness = LastingHarness()
    older, newer = harness.add_old_keys(2)
    harness.clock.advance(HOUR / 4)
    harness.run()
    harness.account.use(older)  # This key is due later, so the newer key fails first.
    harness.fail(DISABLE, newer)
    harness.run_schedule(HOUR, every=HOUR)
    assert harness.list_changes() == [("disable", newer)]
    harness.failing.clear()
    harness.fail(DISABLE, older)
    harness.clock.advance(DAY)
    run_daily(harness)
    assert harness.list_working([older, newer]) == [older]
    assert harness.ledger().failure.since == harness.clock.now()
    assert "failing" not in harness.alerts


def record(detail):
    return FailureRecord(Reason.UNAVAILABLE, detail, NOW - DAY, 3, NOW)


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (
            "openrouter: disable key: HTTP 500: id 1",
            "openrouter: disable key: HTTP 503: id 2",
            True,
        ),
        ("openrouter: disable key: HTTP 500", "openrouter: delete key: HTTP 500", False),
        ("vault: read a: sealed", "vault: write a: sealed", False),
        ("store: read a: locked", "store: write a: locked", False),
        ("openrouter: read a: timeout", "vault: read a: timeout", False),
        ("The push command failed: exit code 1", "The push command failed: exit code 2", True),
        ("The push command failed: timeout", "The restart command failed: timeout", False),
    ],
)
def test_a_failure_is_recognized_by_its_service_and_operation(first, second, is_same):
    previous = find_previous_failure(snapshot(cleared_failure=record(first)), second)
    assert previous == (replace(record(first), count=0) if is_same else None)


def test_a_successful_delivery_ends_only_the_failure_that_it_clears():
    failure = record("The before_disable hook failed: exit code 1")
    delivery = DeliverKey(A)
    assert find_cleared_failure(snapshot(ledger(failure=failure)), delivery, ledger()) is None
    assert find_cleared_failure(snapshot(cleared_failure=failure), delivery, ledger()) == failure


def test_a_failure_that_is_still_on_record_does_not_count_as_cleared():
    failing = ledger(failure=record("openrouter: create key: HTTP 500"))
    assert (
        find_cleared_failure(snapshot(failing), UpdateLedger(SetOwnDisable(is_own=False)), failing)
        is None
    )
