"""One old key's failing lookup, disable or delete does not hold up the target's other old keys."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.cli.common.target_format import print_details
from rotator.core.formatting import short_hash
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, DrainPolicy, KeySettings, RotationWindow
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.operations.suspend import suspend_customer
from tests.support.engine.access import set_access, working_keys
from tests.support.engine.harness import POLICY, target
from tests.support.fakes.faults import Kind
from tests.unit.engine.resilience.lasting import HOUR, LastingHarness

pytestmark = pytest.mark.slow

DAY = 24 * HOUR
LOOKUP, DISABLE, DELETE = "openrouter.get", "openrouter.disable", "openrouter.delete"


def stick_old_key(call: str, kind: Kind = Kind.ERROR) -> tuple[LastingHarness, str]:
    """Return a harness and its only old key, for which a call has begun to fail."""
    harness = LastingHarness()
    (stuck,) = harness.add_old_keys(1)
    harness.fail(call, stuck, kind)
    harness.run_schedule(6 * HOUR, every=2 * HOUR)
    assert harness.ledger().failure is not None
    return harness, stuck


def use_for(harness: LastingHarness, key: str, duration: timedelta) -> None:
    """Run a schedule while an application keeps using an old key."""
    for _ in range(duration // (HOUR / 4)):
        harness.account.use(key, 0.01)
        harness.run_schedule(HOUR / 4)


def test_without_a_failure_the_oldest_key_goes_first_even_before_a_leaked_key():
    harness = LastingHarness()
    (oldest,) = harness.add_old_keys(1)
    harness.run_schedule(2 * HOUR, every=2 * HOUR)
    (leaked,) = harness.add_old_keys(1)
    harness.clock.advance(3 * HOUR)
    harness.requests.clear()
    assert harness.command(stop_leak, leaked).verdict is ResultCode.ROTATED
    assert harness.list_changes() == [("delete", oldest), ("disable", leaked)]
    harness.run_schedule(4 * HOUR, every=HOUR)
    assert not harness.list_existing([leaked])
    assert not harness.alerts


def test_a_key_that_was_suspended_and_resumed_keeps_its_place():
    harness = LastingHarness()
    for access in (AccessState.ACTIVE, AccessState.SUSPENDED, AccessState.ACTIVE):
        set_access(harness, access)
        harness.run(full=True)
    keys = harness.add_old_keys(2)
    harness.requests.clear()
    harness.run_schedule(2 * HOUR, every=2 * HOUR)
    assert harness.list_changes() == [("disable", key) for key in keys]


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("call", [LOOKUP, DISABLE, DELETE])
def test_a_daemon_disables_and_deletes_the_other_keys(call, position):
    harness = LastingHarness()
    keys = harness.add_old_keys(3)
    harness.fail(call, keys[position])
    harness.run_for(7 * HOUR)
    assert harness.list_existing(keys) == [keys[position]]
    assert harness.ledger().failure is not None
    harness.failing.clear()
    harness.run_for(4 * HOUR)
    harness.check_steady_state()


@pytest.mark.parametrize("kind", [Kind.ERROR, Kind.REFUSED, Kind.NO_EFFECT_LOST])
def test_a_schedule_reaches_a_key_between_two_stuck_keys(kind):
    harness = LastingHarness()
    first, _, last, _ = keys = harness.add_old_keys(4)
    harness.fail(DISABLE, first, kind)
    harness.fail(DELETE, last, kind)
    harness.run_schedule(32 * HOUR, every=2 * HOUR)
    assert harness.list_existing(keys) == [first, last]
    assert harness.list_working(keys) == [first]


@pytest.mark.parametrize("every_delete_fails", [False, True])
def test_runs_that_each_rotate_get_past_a_failing_delete(every_delete_fails):
    harness = LastingHarness(targets=(target(),))
    harness.run()
    keys = [harness.served_hash()]
    harness.fail(DELETE, None if every_delete_fails else keys[0])
    for _ in range(8):
        harness.run_schedule(DAY, every=DAY)
        keys.append(harness.served_hash())
    assert harness.list_working(keys) == keys[-2:]
    assert harness.list_existing(keys) == (keys if every_delete_fails else [keys[0], *keys[-3:]])


def test_runs_that_each_rotate_get_past_a_failing_disable():
    harness = LastingHarness(targets=(target(),))
    harness.run()
    keys = [harness.served_hash()]
    harness.fail(DISABLE, keys[0])
    for _ in range(8):
        harness.run_schedule(DAY, every=DAY)
        keys.append(harness.served_hash())
    assert harness.list_working(keys) == [keys[0], *keys[-2:]]


@pytest.mark.parametrize("runs", [1, 2])
def test_a_limit_update_that_takes_every_second_retry_skips_no_key(runs):
    harness = LastingHarness()
    (stuck,) = harness.add_old_keys(1)
    harness.fail(DISABLE, stuck)
    harness.fail("openrouter.limit", stuck)
    harness.clock.advance(2 * HOUR)
    (other,) = harness.add_old_keys(1)
    harness.run_schedule(runs * HOUR / 4)
    harness.targets = (replace(harness.targets[0], key=KeySettings(limit=9, limit_reset="daily")),)
    harness.run_schedule(16 * HOUR, every=HOUR)
    assert harness.requests.count(("limit", stuck)) > 4
    assert harness.list_working([stuck, other]) == [stuck]


def test_the_proof_of_a_switch_does_not_wait_for_a_newer_key_whose_lookup_fails():
    policy = replace(POLICY, every=90 * DAY, grace=DAY, drain=DrainPolicy(HOUR, 14 * DAY))
    harness = LastingHarness(targets=(target(policy=policy),))
    harness.run()
    harness.account.use(harness.served_hash())
    older, stuck = harness.add_old_keys(2)
    harness.fail(LOOKUP, stuck)
    harness.account.use(harness.served_hash())
    for _ in range(12):
        harness.clock.advance(6 * HOUR)
        harness.run()  # A daemon's retry has no listing that would show the served key's spending.
    assert harness.list_working([older, stuck]) == [stuck]


@pytest.mark.parametrize("call", [DISABLE, DELETE])
def test_the_key_of_a_failed_rotation_does_not_keep_renewing_the_backoff(call):
    harness = LastingHarness()
    (old,) = harness.add_old_keys(1)
    make = harness.account.make

    def make_stuck_key(new):
        minted = make(replace(new, limit=5000.0))
        harness.fail(call, minted.key.hash)
        return minted

    harness.account.make = make_stuck_key
    harness.run(request=OperatorRequest())
    harness.run_schedule(8 * HOUR)
    (remaining,) = harness.ledger().retiring
    assert remaining.never_served
    assert not harness.list_existing([old])


@pytest.mark.parametrize("call", [LOOKUP, DISABLE])
def test_an_outage_costs_one_failed_request_for_each_retry(call):
    harness = LastingHarness()
    harness.add_old_keys(4)
    harness.fail(call)
    harness.run_schedule(10 * HOUR, every=2 * HOUR)
    assert len(harness.faults.hit) == 5


# Urgent keys.


@pytest.mark.parametrize("kind", [Kind.ERROR, Kind.REFUSED])
@pytest.mark.parametrize("call", [LOOKUP, DISABLE, DELETE])
def test_retire_does_not_wait_for_its_turn(call, kind):
    for failures in (1, 2, 3):
        harness = LastingHarness()
        keys = harness.add_old_keys(3)
        harness.fail(call, keys[0], kind)
        harness.fail(call, keys[2], kind)
        for _ in range(failures + (call == DELETE) * 2):
            harness.account.use(keys[1])
            harness.clock.advance(2 * HOUR)
            harness.account.use(keys[1])
            harness.run(full=True)
        assert harness.ledger().failure is not None
        harness.clock.advance(HOUR)  # The stuck keys are no longer backing off.
        harness.exempt_keys.add(keys[1])
        harness.requests.clear()
        assert harness.command(retire_keys, keys[1]).verdict is ResultCode.DONE
        assert harness.list_changes()[0] == ("disable", keys[1])


@pytest.mark.parametrize(
    ("call", "kind"),
    [(LOOKUP, Kind.ERROR), (DISABLE, Kind.ERROR), (DELETE, Kind.ERROR), (DELETE, Kind.REFUSED)],
)
def test_an_emergency_revokes_the_served_key_behind_a_stuck_key(call, kind):
    harness, _ = stick_old_key(call, kind)
    leaked = harness.served_hash()
    harness.exempt_keys.update(harness.account.keys)
    started_at = harness.clock.now()
    harness.command(stop_leak, leaked)
    assert not harness.account.accepts(leaked)
    assert harness.clock.now() - started_at < timedelta(seconds=10)


@pytest.mark.parametrize("call", [LOOKUP, DISABLE, DELETE])
def test_leaked_keys_take_turns_among_themselves(call):
    harness, _ = stick_old_key(call)
    leaked = [*harness.add_old_keys(1), harness.served_hash()]
    harness.exempt_keys.update(harness.account.keys)
    harness.command(rotate_key, OperatorRequest(compromised=True))
    assert not harness.list_working(leaked)


def test_a_leaked_key_comes_before_a_retired_key_and_may_hold_up_the_others():
    harness = LastingHarness()
    other, leaked, retired = keys = harness.add_old_keys(3)
    harness.exempt_keys.update(keys)
    harness.fail(DISABLE)
    harness.command(retire_keys, retired)
    harness.command(stop_leak, leaked)
    harness.requests.clear()
    harness.run_schedule(6 * HOUR, every=2 * HOUR)
    assert set(harness.list_changes()) == {("disable", leaked)}
    harness.failing.clear()
    harness.fail(DISABLE, retired)
    harness.fail(DISABLE, other)
    harness.run_schedule(2 * HOUR, every=2 * HOUR)
    harness.requests.clear()
    harness.run_schedule(6 * HOUR, every=2 * HOUR)
    assert set(harness.list_changes()) == {("disable", retired)}


@pytest.mark.parametrize("command", [stop_leak, retire_keys])
def test_an_urgent_key_takes_turns_once_it_is_disabled(command):
    harness = LastingHarness()
    stuck, _ = keys = harness.add_old_keys(2)
    harness.exempt_keys.add(stuck)
    harness.fail(DELETE, stuck)
    harness.command(command, stuck)
    harness.run_schedule(12 * HOUR, every=2 * HOUR)
    assert harness.list_existing(keys) == [stuck]


@pytest.mark.parametrize("call", [LOOKUP, DISABLE, DELETE])
def test_a_suspension_disables_the_served_key_first_and_then_the_other_keys(call):
    harness, stuck = stick_old_key(call)
    harness.add_old_keys(1)
    harness.run()
    served = harness.served_hash()
    harness.fail("openrouter.list")  # Otherwise, the command would find the keys by their names.
    harness.requests.clear()
    harness.command(suspend_customer)
    assert harness.list_changes()[0] == ("disable", served)
    assert working_keys(harness) <= {stuck}


def test_the_served_key_of_a_stopped_customer_does_not_wait_for_its_turn():
    harness, _ = stick_old_key(DELETE)
    harness.fail(DISABLE)
    set_access(harness, AccessState.SUSPENDED)
    harness.requests.clear()
    harness.run_schedule(6 * HOUR, every=2 * HOUR)
    assert harness.list_changes() == [("disable", harness.served_hash())] * 3


@pytest.mark.parametrize("every", [HOUR / 4, 2 * HOUR], ids=["within the backoff", "after it"])
def test_a_stopped_customers_other_old_keys_are_disabled(every):
    harness = LastingHarness()
    stuck, _, _ = keys = harness.add_old_keys(3)
    harness.fail(DISABLE, stuck)
    set_access(harness, AccessState.SUSPENDED)
    harness.run_schedule(max(6 * HOUR, 8 * every), every)
    assert harness.list_working(keys) == [stuck]
    harness.failing.clear()
    harness.run_schedule(every, every)
    assert not working_keys(harness)


@pytest.mark.parametrize("failed_runs", [1, 2, 3])
def test_a_stopped_customers_working_key_does_not_wait_for_a_delete(failed_runs):
    harness, _ = stick_old_key(DELETE)
    (old,) = harness.add_old_keys(1)
    harness.run()
    harness.fail(DISABLE, old)
    set_access(harness, AccessState.SUSPENDED)
    harness.run_schedule(failed_runs * HOUR, every=HOUR)
    del harness.failing[DISABLE, old]
    harness.run_schedule(HOUR, every=HOUR)
    assert not working_keys(harness)


# What operators see.


def test_another_keys_disable_or_delete_does_not_repeat_the_alert():
    harness, _ = stick_old_key(DELETE)
    keys = harness.add_old_keys(1)
    harness.run_schedule(8 * HOUR)
    assert not harness.list_existing(keys)
    assert harness.alerts == {"failing": 1}
    before = harness.alerts.copy()
    harness.run_schedule(8 * HOUR)
    assert harness.alerts == before


def test_a_disable_that_fails_in_every_window_is_reported_once():
    nightly = RotationWindow(frozenset(range(7)), 2 * 60, 7 * 60)
    policy = replace(POLICY, every=90 * DAY, windows=(nightly,))
    harness = LastingHarness(targets=(target(policy=policy),))
    (stuck,) = harness.add_old_keys(1)
    harness.fail(DISABLE, stuck)
    harness.run_schedule(2 * DAY, every=2 * HOUR)
    assert harness.alerts == {"failing": 1}
    harness.failing.clear()
    harness.run_schedule(DAY, every=2 * HOUR)
    harness.add_old_keys(1)
    harness.fail(DISABLE)
    harness.run_schedule(DAY, every=2 * HOUR)
    assert harness.alerts == {"failing": 2}


def test_waiting_for_its_turn_does_not_repeat_the_alerts_about_a_key_in_use():
    harness, _ = stick_old_key(DELETE)
    (used,) = harness.add_old_keys(1)
    use_for(harness, used, 14 * HOUR)
    assert harness.account.accepts(used)
    assert harness.alerts[f"blocked {short_hash(used)}"] == 1
    assert max(harness.alerts.values()) == 1


def test_the_status_does_not_suggest_that_a_key_which_waits_for_its_turn_is_in_use(capsys):
    harness = LastingHarness()
    keys = harness.add_old_keys(2)
    harness.fail(DISABLE)
    harness.run_schedule(6 * HOUR, every=2 * HOUR)
    status = harness.run().status
    assert [finding.key for finding in status.displayed_findings] == keys
    for finding in status.displayed_findings:
        assert "in use" not in finding.sentence
        assert "unused" not in finding.sentence
        assert f"rotator retire app {short_hash(finding.key)}" in finding.sentence
    print_details(status, harness.clock.now())
    assert capsys.readouterr().out.count(f"drain. {Reason.BACKING_OFF.meaning}") == 2
    # JSON and metrics have these codes.
    assert [finding.reason for finding in status.findings if finding.key] == [Reason.BLOCKED] * 2
    assert {old.progress.why for old in status.retiring} == {Reason.SUPERSEDED}
    assert status.problem_reasons == {Reason.UNAVAILABLE}
