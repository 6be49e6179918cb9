"""Property test: the planner returns a plan that keeps the invariants for any snapshot."""

from __future__ import annotations

from hypothesis import HealthCheck, given, settings

from rotator.core.ledger.edits import CreateLedger
from rotator.core.model.actions import (
    EnableServedKey,
    FenceSecret,
    NeedKeyListing,
    NeedKeyLookup,
    NeedSecretValue,
    NeedSecretVersions,
    NeedServedKeyProbe,
    RecoverClaim,
    RollBackKey,
)
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.plan import plan_target
from rotator.core.reasons import Reason
from tests.support.tiers import FULL
from tests.unit.core.builders import NOW, edit_of
from tests.unit.core.strategies import snapshots


def every_snapshot_has_a_plan_that_breaks_no_promise(snapshot: Snapshot) -> None:
    plan = plan_target(snapshot)
    assert isinstance(plan.reason, Reason)
    assert not (plan.needs and plan.action is not None)
    assert plan_target(snapshot) == plan  # planning is deterministic


def only_what_was_not_observed_is_asked_for(snapshot: Snapshot) -> None:
    for need in plan_target(snapshot).needs:
        match need:
            case NeedSecretValue():
                assert snapshot.secret.live
                assert snapshot.secret.value is None
            case NeedSecretVersions(versions):
                assert versions
                assert not set(versions) & set(snapshot.version_digests)
            case NeedKeyLookup(key):
                assert key not in snapshot.lookups
            case NeedKeyListing():
                assert snapshot.listing is not None
                assert not snapshot.listing.is_fresh
            case NeedServedKeyProbe():
                assert snapshot.served_key_accepted is None


def where_no_value_may_be_read_none_is_asked_for(snapshot: Snapshot) -> None:
    plan = plan_target(snapshot)
    if not snapshot.may_read_values:
        assert not any(
            isinstance(n, NeedSecretValue | NeedSecretVersions | NeedServedKeyProbe)
            for n in plan.needs
        )


def under_anothers_claim_a_served_key_is_enabled_and_nothing_else_is_done(
    snapshot: Snapshot,
) -> None:
    if snapshot.claim is not None:
        allowed = (
            EnableServedKey | RecoverClaim if snapshot.is_claim_recoverable() else EnableServedKey
        )
        change = plan_target(snapshot).action
        assert change is None or isinstance(change, allowed)


def nothing_is_written_to_a_secret_in_a_plan_that_may_not_read_it(snapshot: Snapshot) -> None:
    change = plan_target(snapshot).action
    if isinstance(change, FenceSecret | RollBackKey | RecoverClaim):
        assert snapshot.may_read_values


def a_ledger_that_cannot_be_used_stays_as_it_is(snapshot: Snapshot) -> None:
    if snapshot.observed_ledger.error is not None:
        plan = plan_target(snapshot)
        assert (plan.action, plan.needs) == (None, ())
        assert plan.findings[0].attention


def a_plan_without_a_change_that_waits_says_until_when_in_the_future(
    snapshot: Snapshot,
) -> None:
    plan = plan_target(snapshot)
    if plan.action is None and not plan.needs and plan.wake_at is not None:
        assert plan.wake_at > NOW


def what_a_plan_records_can_be_applied_and_applied_again(snapshot: Snapshot) -> None:
    edit = edit_of(plan_target(snapshot).action)
    if isinstance(edit, CreateLedger):
        assert snapshot.observed_ledger.ledger is None
    elif edit is not None:
        ledger = edit.apply(snapshot.ledger)
        hashes = [entry.hash for entry in ledger.retiring]
        assert len(hashes) == len(set(hashes))
        assert edit.apply(ledger) == ledger  # the edit is idempotent


@settings(max_examples=1000 if FULL else 200, suppress_health_check=list(HealthCheck))
@given(snapshots())
def test_the_plan_of_any_snapshot_has_every_property(snapshot: Snapshot) -> None:
    """One test, because generating a snapshot costs far more than checking all properties."""
    every_snapshot_has_a_plan_that_breaks_no_promise(snapshot)
    only_what_was_not_observed_is_asked_for(snapshot)
    where_no_value_may_be_read_none_is_asked_for(snapshot)
    under_anothers_claim_a_served_key_is_enabled_and_nothing_else_is_done(snapshot)
    nothing_is_written_to_a_secret_in_a_plan_that_may_not_read_it(snapshot)
    a_ledger_that_cannot_be_used_stays_as_it_is(snapshot)
    a_plan_without_a_change_that_waits_says_until_when_in_the_future(snapshot)
    what_a_plan_records_can_be_applied_and_applied_again(snapshot)
