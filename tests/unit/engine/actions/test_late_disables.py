"""rotator undoes only a disable that can be its own, delayed request."""

from contextlib import suppress
from copy import replace
from datetime import timedelta

import pytest

from rotator.core.ledger import edits
from rotator.core.ledger.late_disables import is_disable_in_flight, with_disable_in_flight
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import NeedKeyLookup
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.late_disables import plan_disable_attribution
from rotator.core.target import AccessState
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.errors import RotatorError
from tests.support.engine.access import set_access
from tests.support.engine.harness import POLICY, EngineHarness, operation, target
from tests.support.fakes.faults import Kind, ProcessDeath, nth
from tests.support.samples.builders import (
    DAY,
    HOUR,
    NOW,
    A,
    B,
    claim,
    issued,
    key_lookups,
    ledger,
    listing,
    retiring,
    served,
    snapshot,
)
from tests.support.tables import cases

MINUTE = timedelta(minutes=1)


def suspend_and_resume(harness, pause=MINUTE):
    set_access(harness, AccessState.SUSPENDED)
    harness.run_for(pause)
    set_access(harness, AccessState.ACTIVE)
    harness.run()


def retire_and_roll_back(harness, pause=MINUTE):
    harness.exempt_keys.add(harness.served_hash())  # from its grace period
    harness.run(request=OperatorRequest())
    retire_keys(operation(harness.context, harness.targets[0]), None)
    harness.run_for(pause)
    roll_back_key(operation(harness.context, harness.targets[0]), None)


def start():
    harness = EngineHarness((target(policy=replace(POLICY, every=30 * DAY, quarantine=3 * DAY)),))
    harness.run()
    return harness, harness.served_hash()


def disable(harness, key):
    assert harness.served_hash() == key
    assert harness.account.accepts(key)
    harness.exempt_keys.add(key)
    harness.account.change(key, disabled=True)


def is_disable_undone(harness, key):
    disable(harness, key)
    harness.run(full=True)
    return harness.account.accepts(key)


stop_and_restart = pytest.mark.parametrize("restart", [suspend_and_resume, retire_and_roll_back])


@stop_and_restart
@pytest.mark.parametrize(("minutes", "is_undone"), [(55, True), (60, False)])
def test_a_confirmed_disable_is_expected_again_for_an_hour(restart, minutes, is_undone):
    harness, key = start()
    restart(harness)
    harness.clock.advance(minutes * MINUTE)  # As on a daily schedule, nothing runs meanwhile.
    assert is_disable_undone(harness, key) is is_undone


@stop_and_restart
def test_the_hour_counts_from_the_request(restart):
    harness, key = start()
    restart(harness, pause=2 * HOUR)
    assert not is_disable_undone(harness, key)


@stop_and_restart
@pytest.mark.parametrize(("hours", "is_undone"), [(47, True), (49, False)])
@pytest.mark.parametrize("fault", [Kind.NO_EFFECT_LOST, Kind.DIE_BEFORE])
def test_an_unconfirmed_disable_is_expected_for_two_days(restart, fault, hours, is_undone):
    harness, key = start()
    harness.faults.choose = nth("openrouter.disable", 1, fault)
    with suppress(ProcessDeath, RotatorError):
        restart(harness, pause=30 * MINUTE)
    if harness.served_hash() != key:
        harness.run_for(30 * MINUTE)
        roll_back_key(operation(harness.context, harness.targets[0]), None)
    harness.run_for(hours * HOUR)
    assert is_disable_undone(harness, key) is is_undone


def test_a_rejected_disable_is_not_expected_for_two_days():
    harness, key = start()
    harness.faults.choose = nth("openrouter.disable", 1, Kind.REFUSED)
    suspend_and_resume(harness, pause=30 * MINUTE)
    harness.run_for(2 * HOUR)
    assert not is_disable_undone(harness, key)


@pytest.mark.parametrize("is_late_disable", [True, False])
def test_a_failing_enable_is_retried_after_the_hour(is_late_disable):
    harness, key = start()
    if is_late_disable:
        suspend_and_resume(harness)
        disable(harness, key)
    healthy = harness.faults.choose
    harness.faults.choose = lambda _, name, __: Kind.ERROR if name == "enable" else None
    if not is_late_disable:
        harness.exempt_keys.add(key)
        suspend_and_resume(harness)
    harness.run_for(3 * HOUR)
    assert not harness.account.accepts(key)
    harness.faults.choose = healthy
    harness.run(full=True)
    assert harness.account.accepts(key)


def test_undoing_a_disable_does_not_prolong_the_hour():
    harness, key = start()
    suspend_and_resume(harness)
    harness.clock.advance(40 * MINUTE)
    assert is_disable_undone(harness, key)
    harness.clock.advance(40 * MINUTE)
    assert not is_disable_undone(harness, key)


def test_each_key_has_its_own_time_until_it_is_deleted():
    stored = ledger(retiring=(retiring(B),))
    for key in (A, B):
        stored = edits.AcquireClaim(claim(ClaimKind.DISABLE, key=key)).apply(stored)
        stored = edits.ReleaseClaim(disable_abandoned_at=NOW).apply(stored)
    assert all(is_disable_in_flight(stored, key, NOW + DAY) for key in (A, B))
    (times,) = edits.RecordKeyDeleted(B).apply(stored).extensions.keys() - {"unconfirmed_disable"}
    assert list(edits.RecordKeyDeleted(B).apply(stored).extensions[times]) == [A]


@pytest.mark.parametrize("stored", ["text", {A: "text"}, {A: int((NOW + 9 * DAY).timestamp())}])
def test_a_damaged_or_distant_time_undoes_nothing(stored):
    damaged = ledger().with_extension("disable_in_flight_until", stored)
    assert not is_disable_in_flight(damaged, A, NOW)


IN_FLIGHT = with_disable_in_flight(ledger(), A, NOW + HOUR)
DISABLED = key_lookups(issued(A, disabled=True))


@cases(
    "observed",
    {
        "an enabled key": snapshot(
            ledger(served=served(disable_claimed=True)), listing=listing(issued(A))
        ),
        "a disabled key": snapshot(IN_FLIGHT, listing=listing(issued(A, disabled=True))),
    },
)
def test_a_listing_may_be_too_old_to_attribute_a_disable(observed):
    assert plan_disable_attribution(observed).needs == (NeedKeyLookup(A),)


@cases(
    "observed",
    {
        "a leak response": snapshot(
            IN_FLIGHT, lookups=DISABLED, request=OperatorRequest(compromised=True)
        ),
        "a leaked key": snapshot(
            replace(IN_FLIGHT, served=served(compromised=True)), lookups=DISABLED
        ),
        "a key that works": snapshot(IN_FLIGHT, lookups=key_lookups(issued(A))),
    },
)
def test_nothing_is_attributed_for(observed):
    assert plan_disable_attribution(observed) is None
