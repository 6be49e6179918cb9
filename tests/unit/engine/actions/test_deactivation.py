"""A suspended or ended target has no working key, and can be resumed completely."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, OnDisabledAction
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.reconcile import reconcile
from tests.support.fakes.faults import Kind, nth
from tests.support.fakes.vault import FakeLedgers
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.invariants import BrokenInvariantError
from tests.unit.engine.observation.test_key_watch import Watcher

ROTATED = POLICY.every + timedelta(minutes=30) if POLICY.every else timedelta()
"""After so long there is a second key, and the first one is in its grace period."""


LEDGER = f"{FakeLedgers.prefix}targets/app"


def turn(lab: Lab, access: AccessState) -> None:
    """Suspend, end or resume the first target."""
    lab.targets = (replace(lab.targets[0], access=access),)


def working(lab: Lab) -> set[str]:
    return {each for each in lab.account.keys if lab.account.accepts(each)}


def test_a_suspended_target_has_no_working_key_and_resumes_with_the_same_key() -> None:
    lab = Lab()
    lab.live(ROTATED)
    served = lab.served_hash()
    assert len(working(lab)) == 2
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    assert not working(lab)
    lab.live(timedelta(days=3))
    assert lab.served_hash() == served
    turn(lab, AccessState.ACTIVE)
    lab.run()
    assert working(lab) >= {served}
    lab.come_to_rest()


def test_restoring_a_ledger_from_a_suspension_does_not_cut_a_grace_period_short() -> None:
    lab = Lab()
    lab.run()
    first = lab.served_hash()
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    suspended = lab.vault.current(LEDGER)
    assert suspended is not None
    turn(lab, AccessState.ACTIVE)
    lab.live(ROTATED)
    assert lab.served_hash() != first
    lab.vault.put(LEDGER, suspended)
    lab.run()
    assert working(lab) == {first, lab.served_hash()}


def test_a_disable_that_succeeds_on_retry_leaves_no_failure() -> None:
    lab = Lab()
    lab.run()
    turn(lab, AccessState.SUSPENDED)
    lab.faults.choose = nth("openrouter.disable", 1, Kind.ERROR)
    assert lab.run().failure is not None
    assert working(lab)
    assert lab.run().failure is None
    assert not working(lab)


def test_an_ended_target_is_disabled_immediately_and_can_resume_during_quarantine() -> None:
    lab = Lab()
    lab.run(full=True)
    served = lab.served_hash()
    turn(lab, AccessState.ENDED)
    lab.run()
    assert not working(lab)
    lab.live(POLICY.quarantine - timedelta(minutes=1))
    turn(lab, AccessState.ACTIVE)
    lab.run()
    assert working(lab) == {served}


@pytest.mark.parametrize(
    ("access", "seconds"), [(AccessState.ENDED, 4), (AccessState.SUSPENDED, 0)]
)
def test_ending_access_waits_for_the_rate_limiter_but_suspending_does_not(
    access: AccessState, seconds: int
) -> None:
    """Else a thousand trials that end at one midnight would take all places of the next half hour."""
    others = (target(each, path=f"secret/{each}") for each in ("two", "three"))
    lab = Lab(targets=(target(), *others))
    lab.run(full=True)
    lab.process.context = replace(
        lab.context, rate_limiter=RateLimiter(lab.clock, writes_per_minute=30)
    )
    lab.targets = tuple(replace(each, access=access) for each in lab.targets)
    began = lab.clock.monotonic()
    lab.run(full=True)
    assert not working(lab)
    assert lab.clock.monotonic() - began == pytest.approx(seconds)


def test_after_the_quarantine_nothing_is_left_of_a_target_that_ended() -> None:
    lab = Lab()
    lab.live(ROTATED)
    turn(lab, AccessState.ENDED)
    lab.live(POLICY.quarantine + timedelta(minutes=1))
    assert lab.vault.current(PATH) == {"OTHER": "stays"}
    assert not lab.account.keys
    lab.live(timedelta(days=2))
    lab.check_at_rest()
    turn(lab, AccessState.ACTIVE)
    lab.run()
    assert working(lab) == {lab.served_hash()}


def test_ending_a_target_writes_no_field_that_an_earlier_release_rejects() -> None:
    """After a downgrade, each customer who ever left would need attention, and could not return."""
    lab = Lab()
    lab.run(full=True)
    turn(lab, AccessState.ENDED)
    lab.live(POLICY.quarantine + timedelta(minutes=1))
    assert not lab.account.keys
    assert not [each for each in lab.vault.paths[LEDGER] if "vacant" in (each.data or {})]


def test_a_customer_who_resumes_at_the_last_moment_keeps_the_field() -> None:
    """Another process may have heard of it earlier, so it is asked before the field goes."""
    lab = Lab()
    lab.run()
    served = lab.served_hash()
    turn(lab, AccessState.ENDED)
    lab.run()
    ended = lab.targets[0]
    turn(lab, AccessState.ACTIVE)
    lab.clock.advance(ended.policy.quarantine + timedelta(minutes=1))
    reconcile(lab.context, ended)
    assert lab.served_hash() == served
    assert lab.account.accepts(served or "")


def test_the_keys_of_an_ended_target_are_deleted_even_if_its_secret_was_deleted() -> None:
    lab = Lab()
    lab.run(full=True)
    turn(lab, AccessState.ENDED)
    lab.run()
    lab.checker.other_field_value = None
    lab.vault.delete(PATH)
    lab.live(POLICY.quarantine + timedelta(hours=2))
    assert not lab.account.keys
    lab.check_at_rest()


def test_a_delayed_removal_of_the_field_does_not_leave_a_resumed_target_without_a_key() -> None:
    lab = Lab()
    lab.run(full=True)
    turn(lab, AccessState.ENDED)
    lab.faults.choose = nth("vault.write", 1, Kind.VERY_LATE)
    lab.live(POLICY.quarantine + timedelta(minutes=1))
    assert lab.faults.hit
    turn(lab, AccessState.ACTIVE)
    lab.live(timedelta(hours=1))
    assert working(lab) == {lab.served_hash()}


def test_a_key_that_an_active_target_serves_stays_enabled_when_its_peer_is_suspended() -> None:
    """A command knows nothing yet of the other targets."""
    lab = Lab(targets=(target(), target("two", path="secret/two")))
    lab.live(ROTATED)
    lab.vault.put("secret/two", lab.vault.current(PATH) or {})
    lab.run(full=True)
    first, two = lab.targets
    lab.targets = (replace(first, access=AccessState.SUSPENDED), two)
    report = reconcile(lab.another().context, lab.targets[0])
    assert report.plan is not None
    assert Reason.STILL_SERVED in {each.reason for each in report.plan.findings}
    own = {each for each in working(lab) if lab.account.keys[each].name.split("/")[3] == "app"}
    assert own == {lab.served_hash()}, "its old key is off"


def test_a_failure_is_cleared_once_all_keys_are_disabled() -> None:
    lab = Lab()
    lab.run(full=True)
    turn(lab, AccessState.SUSPENDED)
    lab.faults.choose = nth("openrouter.disable", 1, Kind.ERROR)
    lab.live(timedelta(hours=2))
    assert lab.faults.hit
    lab.check_at_rest()


def test_a_key_enabled_manually_during_a_suspension_is_disabled_at_the_next_poll() -> None:
    lab = Lab()
    lab.run(full=True)
    served = lab.served_hash() or ""
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    watcher = Watcher(lab)
    assert watcher.watch() == ()
    lab.account.change(served, disabled=False)
    assert watcher.watch() == ("app",)
    assert not working(lab)


def test_a_rotation_request_for_a_suspended_target_reports_the_suspension() -> None:
    lab = Lab()
    lab.run(full=True)
    turn(lab, AccessState.SUSPENDED)
    for demand in (OperatorRequest(), OperatorRequest(compromised=True)):
        outcome = rotate_key(operation(lab.context, lab.targets[0]), demand)
        assert (outcome.verdict, outcome.reason) == (ResultCode.ATTENTION, Reason.SUSPENDED)
    assert not working(lab)


@pytest.mark.parametrize("access", [AccessState.SUSPENDED, AccessState.ENDED])
@pytest.mark.parametrize("kind", [Kind.DIE_BEFORE, Kind.DIE_AFTER, Kind.ERROR, Kind.VERY_LATE])
def test_a_single_trouble_at_any_call_leaves_no_working_key_and_the_way_back(
    access: AccessState, kind: Kind, sample
) -> None:
    """Suspended or ended for a while, and active again, with one trouble at each call in turn."""

    def life(trouble: int | None = None) -> list[str]:
        lab = Lab()
        lab.live(ROTATED)
        before = len(lab.faults.calls)
        if trouble is not None:
            lab.faults.plan[before + trouble] = kind
        turn(lab, access)
        lab.live(timedelta(hours=1))
        if working(lab):
            raise BrokenInvariantError("a key of a paused target works")
        turn(lab, AccessState.ACTIVE)
        lab.live(timedelta(hours=1))
        lab.come_to_rest()
        return lab.faults.calls[before:]

    broken = []
    for number, name in sample(enumerate(life(), start=1), one_in=16):
        try:
            life(number)
        except BrokenInvariantError as error:
            broken.append(f"call {number} ({name}): {error}")
    assert not broken, "\n".join(broken)


def test_a_key_that_leaks_during_a_suspension_never_works_again() -> None:
    lab = Lab()
    lab.live(ROTATED)
    leaked = working(lab)
    assert len(leaked) == 2
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    said = rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    assert said.reason is Reason.SUSPENDED
    turn(lab, AccessState.ACTIVE)
    lab.run()
    assert working(lab) == {lab.served_hash()}
    assert lab.served_hash() not in leaked


def test_a_key_that_could_only_be_disabled_late_has_its_whole_quarantine() -> None:
    lab = Lab()
    lab.run(full=True)
    served = lab.served_hash() or ""
    turn(lab, AccessState.ENDED)
    lab.faults.choose = lambda _, name, __: Kind.ERROR if name == "disable" else None
    lab.live(POLICY.quarantine)
    assert working(lab) == {served}, "OpenRouter was away for all that time"
    lab.faults.choose = lambda *_: None
    while working(lab):
        lab.live(timedelta(minutes=1))
    lab.live(POLICY.quarantine - timedelta(minutes=5))
    turn(lab, AccessState.ACTIVE)
    lab.run()
    assert working(lab) == {served}


@pytest.mark.parametrize("suspended", [0, 1])
def test_a_leaked_key_is_disabled_even_if_a_suspended_target_shares_it(suspended: int) -> None:
    lab = Lab(targets=(target(), target("two", path="secret/two")))
    lab.run(full=True)
    lab.vault.put("secret/two", lab.vault.current(PATH) or {})
    lab.run(full=True)
    targets = list(lab.targets)
    targets[suspended] = replace(targets[suspended], access=AccessState.SUSPENDED)
    lab.targets = tuple(targets)
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    lab.excused.add(leaked)
    outcome = rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    assert outcome.verdict is (ResultCode.ATTENTION if suspended == 0 else ResultCode.ROTATED), (
        outcome.detail
    )
    assert not lab.account.accepts(leaked)
    lab.targets = (target(), target("two", path="secret/two"))
    lab.run(full=True)
    for path in (PATH, "secret/two"):
        served = lab.served_hash(path) or ""
        assert served != leaked
        assert lab.account.accepts(served)


def test_a_customer_whose_ledger_was_lost_while_suspended_works_again_afterwards() -> None:
    lab = Lab()
    lab.run(full=True)
    served = lab.served_hash() or ""
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    lab.vault.forget("state/targets/app")
    lab.run(full=True)
    turn(lab, AccessState.ACTIVE)
    lab.run(full=True)
    assert working(lab) == {served}


def test_a_key_disabled_manually_days_after_a_suspension_stays_disabled() -> None:
    lab = Lab()
    lab.targets = (
        target(
            policy=replace(POLICY, every=timedelta(days=365), on_disabled=OnDisabledAction.HOLD)
        ),
    )
    lab.run(full=True)
    served = lab.served_hash() or ""
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    turn(lab, AccessState.ACTIVE)
    lab.run(full=True)
    assert working(lab) == {served}
    lab.live(timedelta(days=3))
    lab.excused.add(served)
    lab.account.change(served, disabled=True)
    lab.run(full=True)
    assert not working(lab)
    assert Reason.DISABLED_BY_HAND in {
        each.reason for plan in [lab.reports["app"].plan] if plan for each in plan.findings
    }


def test_a_manually_enabled_old_key_is_deleted_after_a_suspension() -> None:
    lab = Lab()
    lab.live(ROTATED + POLICY.grace + timedelta(hours=1))
    (old,) = (each for each in lab.account.keys if not lab.account.accepts(each))
    lab.excused.add(old)
    lab.account.change(old, disabled=False)
    lab.live(POLICY.quarantine)
    lab.account.change(old, disabled=True)  # it was a stale answer, or he thought better of it
    turn(lab, AccessState.SUSPENDED)
    lab.live(POLICY.quarantine + timedelta(hours=2))
    assert old not in lab.account.keys
