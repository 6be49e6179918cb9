"""The cleanup after a failed rotation does not replace that rotation's error with its own."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.plan import plan_target
from rotator.core.reasons import Reason
from rotator.engine.observation.observe import observe
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rotate import rotate_key
from tests.support.engine.harness import CLAIM_TIMEOUT, operation
from tests.support.fakes.faults import Kind
from tests.unit.engine.resilience.lasting import HOUR, LastingHarness

CREATE, PUBLISH = "openrouter.create", "vault.write"
EXPIRY = CLAIM_TIMEOUT + timedelta(seconds=5)


@pytest.fixture
def harness():
    harness = LastingHarness()
    harness.run()
    harness.clock.advance(HOUR)
    return harness


def interrupt_rotation(harness, call, kind):
    """Let a rotation leave its claim behind, and wait until that claim has expired."""
    harness.fail(call, kind=kind)
    harness.run(request=OperatorRequest())
    harness.failing.clear()
    assert harness.ledger().claim is not None
    harness.clock.advance(EXPIRY)


def recover(harness):
    """Recover the claim in a new process, and return the failure that is then on record."""
    harness.run_once()
    assert harness.ledger().claim is None
    return harness.ledger().failure


def list_read_only_findings(harness):
    snapshot = observe(harness.context, harness.targets[0]).snapshot
    plan = plan_target(replace(snapshot, may_read_values=False))
    assert plan.reason is Reason.CLAIM_EXPIRED
    return [finding.reason for finding in plan.findings]


@pytest.mark.parametrize(
    ("call", "kind", "reason"),
    [
        (CREATE, Kind.NO_EFFECT_LOST, Reason.MINT_UNKNOWN),
        (PUBLISH, Kind.NO_EFFECT_LOST, Reason.PUBLISH_UNKNOWN),
        (PUBLISH, Kind.ERROR, Reason.UNAVAILABLE),
    ],
)
def test_recovery_keeps_the_error_for_which_the_claim_was_left(harness, call, kind, reason):
    interrupt_rotation(harness, call, kind)
    first = harness.ledger().failure
    assert list_read_only_findings(harness) == []
    failure = recover(harness)
    assert (failure.reason, failure.detail, failure.count) == (reason, first.detail, 2)


def test_a_disable_whose_response_was_lost_is_not_blamed_on_a_dead_process(harness):
    harness.add_old_keys(1)
    harness.fail("openrouter.disable", kind=Kind.NO_EFFECT_LOST)
    harness.run_schedule(2 * HOUR, every=2 * HOUR)
    harness.clock.advance(EXPIRY)
    assert list_read_only_findings(harness) == []


def test_a_process_that_died_is_reported_as_such(harness):
    interrupt_rotation(harness, CREATE, Kind.DIE_BEFORE)
    assert list_read_only_findings(harness) == [Reason.CLAIM_EXPIRED]


def test_an_earlier_attempts_error_does_not_hide_a_crash_during_its_backoff(harness):
    interrupt_rotation(harness, CREATE, Kind.NO_EFFECT_LOST)
    assert recover(harness).next_try > harness.clock.now()
    interrupt_rotation(harness, CREATE, Kind.DIE_BEFORE)
    assert list_read_only_findings(harness) == [Reason.CLAIM_EXPIRED]
    assert recover(harness).reason is Reason.CLAIM_EXPIRED


def test_a_process_that_stalled_until_its_claim_ran_out_is_reported_as_hung(harness):
    interrupt_rotation(harness, CREATE, Kind.SLOW_AFTER)
    assert harness.ledger().failure.reason is Reason.CLAIM_RUNNING_OUT
    assert recover(harness).reason is Reason.CLAIM_EXPIRED


def rotate(harness, **request):
    """Run `rotate` for ten minutes at most. Return its outcome and how many keys it created."""
    process = harness.start_process()
    work = operation(process.context, harness.targets[0])
    return rotate_key(work, OperatorRequest(**request)), process.faults.calls.count(CREATE)


def break_removal_of_new_keys(harness, call, kind):
    make = harness.account.make

    def make_stuck_key(new):
        minted = make(new)
        harness.fail(call, minted.key.hash, kind)
        return minted

    harness.account.make = make_stuck_key


@pytest.mark.parametrize("kind", [Kind.ERROR, Kind.LIMITED, Kind.NO_EFFECT_LOST, Kind.FORBIDDEN])
@pytest.mark.parametrize(
    "call", ["none", "openrouter.get", "openrouter.disable", "openrouter.delete"]
)
def test_rotate_stops_with_the_reason_for_which_it_abandoned_its_key(harness, call, kind):
    harness.fail(PUBLISH, kind=Kind.FORBIDDEN)
    break_removal_of_new_keys(harness, call, kind)
    outcome, created = rotate(harness)
    assert (outcome.verdict, outcome.reason, created) == (ResultCode.FAILED, Reason.REFUSED, 1)
    assert outcome.detail == "vault: write: refused"
    assert len(harness.ledger().retiring) == (call != "none")


def test_rotate_outlasts_an_outage_that_also_prevents_the_removal(harness):
    harness.fail("openrouter.whoami")
    harness.fail("openrouter.disable")
    harness.late.effects.append((harness.clock.now() + CLAIM_TIMEOUT, harness.failing.clear))
    outcome, created = rotate(harness)
    assert outcome.verdict is ResultCode.ROTATED
    assert created > 1


def test_rotate_stops_with_both_causes_if_only_the_removal_is_hopeless(harness):
    harness.fail("openrouter.whoami")
    harness.fail("openrouter.disable", kind=Kind.FORBIDDEN)
    outcome, created = rotate(harness)
    assert (outcome.verdict, outcome.reason, created) == (ResultCode.FAILED, Reason.REFUSED, 1)
    assert outcome.detail.startswith("openrouter: disable: refused")
    assert outcome.detail.endswith("openrouter: whoami: not now")


def test_an_emergency_keeps_trying(harness):
    harness.exempt_keys.add(harness.served_hash())
    harness.fail(PUBLISH, kind=Kind.FORBIDDEN)
    break_removal_of_new_keys(harness, "openrouter.disable", Kind.ERROR)
    report = harness.run(request=OperatorRequest(compromised=True))
    assert report.failure.reason is Reason.UNAVAILABLE  # which, unlike `REFUSED`, is retried


def test_a_scheduled_rotation_reports_the_failure_that_the_ledger_has(harness):
    harness.fail(PUBLISH, kind=Kind.FORBIDDEN)
    break_removal_of_new_keys(harness, "openrouter.disable", Kind.ERROR)
    harness.clock.advance(timedelta(days=91))
    assert harness.run().failure == harness.ledger().failure
    assert harness.ledger().failure.reason is Reason.UNAVAILABLE


def test_a_retired_keys_success_after_the_abandonment_leaves_no_failure_to_report(harness):
    (old,) = harness.add_old_keys(1)
    harness.exempt_keys.add(old)
    harness.fail("openrouter.disable", old)
    harness.command(retire_keys, old)
    harness.failing.clear()
    harness.fail(PUBLISH, kind=Kind.FORBIDDEN)
    report = harness.run(request=OperatorRequest())
    assert not harness.list_working([old])
    assert report.failure is None
