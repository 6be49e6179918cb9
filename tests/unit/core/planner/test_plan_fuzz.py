"""Property test: the planner returns a plan that keeps the invariants for any snapshot."""

import pytest
from hypothesis import HealthCheck, given, settings

from rotator.core.ledger.edits import CreateLedger
from rotator.core.model.actions import (
    EnableServedKey,
    FenceSecret,
    NeedKeyActivity,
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
from tests.support.samples.builders import NOW, edit_of
from tests.support.tiers import FULL
from tests.unit.core.strategies import snapshots


def check_plan_keeps_invariants(snapshot: Snapshot) -> None:
    plan = plan_target(snapshot)
    assert isinstance(plan.reason, Reason)
    assert not (plan.needs and plan.action is not None)
    assert plan_target(snapshot) == plan  # planning is deterministic


def check_only_missing_observations_are_requested(snapshot: Snapshot) -> None:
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
            case NeedKeyActivity(key):
                assert key not in snapshot.last_active_days
            case NeedKeyListing():
                assert snapshot.listing is not None
                assert not snapshot.listing.is_fresh
            case NeedServedKeyProbe():
                assert snapshot.served_key_accepted is None


def check_no_forbidden_value_is_requested(snapshot: Snapshot) -> None:
    plan = plan_target(snapshot)
    if not snapshot.may_read_values:
        assert not any(
            isinstance(
                n, NeedSecretValue | NeedSecretVersions | NeedServedKeyProbe | NeedKeyActivity
            )
            for n in plan.needs
        )


def check_foreign_claim_allows_only_enabling_the_served_key(
    snapshot: Snapshot,
) -> None:
    if snapshot.claim is not None:
        allowed = (
            EnableServedKey | RecoverClaim if snapshot.is_claim_recoverable() else EnableServedKey
        )
        change = plan_target(snapshot).action
        assert change is None or isinstance(change, allowed)


def check_unreadable_secret_is_not_written(snapshot: Snapshot) -> None:
    change = plan_target(snapshot).action
    if isinstance(change, FenceSecret | RollBackKey | RecoverClaim):
        assert snapshot.may_read_values


def check_unusable_ledger_is_unchanged(snapshot: Snapshot) -> None:
    if snapshot.observed_ledger.error is not None:
        plan = plan_target(snapshot)
        assert (plan.action, plan.needs) == (None, ())
        assert plan.findings[0].attention


def check_waiting_plan_wakes_in_the_future(
    snapshot: Snapshot,
) -> None:
    plan = plan_target(snapshot)
    if plan.action is None and not plan.needs and plan.wake_at is not None:
        assert plan.wake_at > NOW


def check_ledger_edit_is_idempotent(snapshot: Snapshot) -> None:
    edit = edit_of(plan_target(snapshot).action)
    if isinstance(edit, CreateLedger):
        assert snapshot.observed_ledger.ledger is None
    elif edit is not None:
        ledger = edit.apply(snapshot.ledger)
        hashes = [entry.hash for entry in ledger.retiring]
        assert len(hashes) == len(set(hashes))
        assert edit.apply(ledger) == ledger  # the edit is idempotent


@pytest.mark.slow
@settings(max_examples=1000 if FULL else 200, suppress_health_check=list(HealthCheck))
@given(snapshots())
def test_the_plan_of_any_snapshot_has_every_property(snapshot: Snapshot) -> None:
    """One test, because generating a snapshot costs far more than checking all properties."""
    check_plan_keeps_invariants(snapshot)
    check_only_missing_observations_are_requested(snapshot)
    check_no_forbidden_value_is_requested(snapshot)
    check_foreign_claim_allows_only_enabling_the_served_key(snapshot)
    check_unreadable_secret_is_not_written(snapshot)
    check_unusable_ledger_is_unchanged(snapshot)
    check_waiting_plan_wakes_in_the_future(snapshot)
    check_ledger_edit_is_idempotent(snapshot)
