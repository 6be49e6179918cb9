"""Whatever is observed, the planner has an answer, and the answer keeps the promises."""

from __future__ import annotations

from hypothesis import HealthCheck, given, settings

from rotator.core.ledger.edits import FirstLedger
from rotator.core.model.actions import (
    Enable,
    Fence,
    NeedListing,
    NeedLook,
    NeedProbe,
    NeedValue,
    NeedVersions,
    RollBack,
    Settle,
)
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.plan import plan
from rotator.core.reasons import Reason
from tests.support.tiers import FULL
from tests.unit.core.builders import NOW, edit_of
from tests.unit.core.strategies import snapshots


def every_snapshot_has_a_plan_that_breaks_no_promise(snapshot: Snapshot) -> None:
    chosen = plan(snapshot)
    assert isinstance(chosen.reason, Reason)
    assert not (chosen.needs and chosen.change is not None)
    assert plan(snapshot) == chosen  # nothing is drawn


def only_what_was_not_observed_is_asked_for(snapshot: Snapshot) -> None:
    for need in plan(snapshot).needs:
        match need:
            case NeedValue():
                assert snapshot.secret.live
                assert snapshot.secret.value is None
            case NeedVersions(versions):
                assert versions
                assert not set(versions) & set(snapshot.versions)
            case NeedLook(key):
                assert key not in snapshot.looks
            case NeedListing():
                assert snapshot.listing is not None
                assert not snapshot.listing.fresh
            case NeedProbe():
                assert snapshot.served_works is None


def where_no_value_may_be_read_none_is_asked_for(snapshot: Snapshot) -> None:
    chosen = plan(snapshot)
    if not snapshot.may_read_values:
        assert not any(isinstance(n, NeedValue | NeedVersions | NeedProbe) for n in chosen.needs)


def under_anothers_claim_a_served_key_is_enabled_and_nothing_else_is_done(
    snapshot: Snapshot,
) -> None:
    if snapshot.claim is not None:
        allowed = Enable | Settle if snapshot.claim_is_over() else Enable
        change = plan(snapshot).change
        assert change is None or isinstance(change, allowed)


def nothing_is_written_to_a_secret_in_a_plan_that_may_not_read_it(snapshot: Snapshot) -> None:
    change = plan(snapshot).change
    if isinstance(change, Fence | RollBack | Settle):
        assert snapshot.may_read_values


def a_ledger_that_cannot_be_used_stays_as_it_is(snapshot: Snapshot) -> None:
    if snapshot.stored.trouble is not None:
        chosen = plan(snapshot)
        assert (chosen.change, chosen.needs) == (None, ())
        assert chosen.findings[0].attention


def a_plan_without_a_change_that_waits_says_until_when_in_the_future(
    snapshot: Snapshot,
) -> None:
    chosen = plan(snapshot)
    if chosen.change is None and not chosen.needs and chosen.wake_at is not None:
        assert chosen.wake_at > NOW


def what_a_plan_records_can_be_applied_and_applied_again(snapshot: Snapshot) -> None:
    edit = edit_of(plan(snapshot).change)
    if isinstance(edit, FirstLedger):
        assert snapshot.stored.ledger is None
    elif edit is not None:
        book = edit.apply(snapshot.ledger)
        hashes = [each.hash for each in book.retiring]
        assert len(hashes) == len(set(hashes))
        assert edit.apply(book) == book  # applied twice is applied once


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
