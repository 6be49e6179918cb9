"""How the target registry tracks pending rotation requests across reconciles."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from rotator.core.model.request import OperatorRequest, RequestBaseline
from rotator.core.model.snapshot import Snapshot
from rotator.daemon.controller.target_registry import TargetRegistry
from rotator.engine.reconcile import ReconcileReport
from tests.unit.core.builders import (
    FAILURE,
    HELD,
    HOUR,
    NOW,
    A,
    B,
    ledger,
    plan,
    served,
    snapshot,
    target,
)

SOON = timedelta(seconds=15)
NAME = target().name


def waiting() -> tuple[TargetRegistry, OperatorRequest]:
    """Return a registry with one target, and that target's pending rotation request."""
    table = TargetRegistry([target()])
    assert table.request_rotation_of_all() == [NAME]
    return table, table.pending_requests()[NAME]


def anchored(table: TargetRegistry, demand: OperatorRequest) -> OperatorRequest:
    """Record a failed reconcile that sets the baseline, and return the updated request."""
    known = replace(demand, baseline=RequestBaseline(A))
    failed = resting(snapshot(ledger(failure=FAILURE), request=known))
    table.record_report(target(), failed, SOON, demand)
    assert table.pending_requests() == {NAME: known}
    return table.pending_requests()[NAME]


def resting(observed: Snapshot) -> ReconcileReport:
    """Return the report of a reconcile that took no action."""
    chosen = plan(observed, NOW)
    assert chosen.action is None
    failure = observed.ledger.failure
    return ReconcileReport(target(), NOW, chosen, observed, failure=failure, wake_at=NOW + HOUR)


def test_a_request_made_during_a_reconcile_stays_pending_and_is_scheduled_soon() -> None:
    table, demand = waiting()
    assert table.record_report(target(), resting(snapshot()), SOON) == NOW + SOON
    assert table.pending_requests() == {NAME: demand}


def test_a_reconcile_for_another_request_does_not_complete_the_pending_one() -> None:
    table, demand = waiting()
    other = snapshot(
        ledger(hold=HELD), request=OperatorRequest(names_target=False, baseline=RequestBaseline(A))
    )
    assert table.record_report(target(), resting(other), SOON, other.request) == NOW + SOON
    assert table.pending_requests() == {NAME: demand}


def test_a_request_that_a_reconcile_received_but_could_not_act_on_is_dropped() -> None:
    table, demand = waiting()
    held = snapshot(ledger(hold=HELD), request=demand)
    assert table.record_report(target(), resting(held), SOON, demand) == NOW + HOUR
    assert table.pending_requests() == {}


def test_a_request_is_complete_once_another_key_is_served() -> None:
    table, demand = waiting()
    anchored(table, demand)
    rotated = snapshot(ledger(served=served(B)))
    assert table.record_report(target(), resting(rotated), SOON) == NOW + HOUR
    assert table.pending_requests() == {}


def test_a_request_stays_pending_through_a_failed_reconcile() -> None:
    """A reconcile that abandons its key drops the request, to avoid an immediate retry."""
    table, demand = waiting()
    assert (
        table.record_report(target(), resting(snapshot(ledger(failure=FAILURE))), SOON)
        == NOW + HOUR
    )
    assert table.pending_requests() == {NAME: demand}


def test_an_unreachable_target_keeps_its_request() -> None:
    table, demand = waiting()
    unseen = ReconcileReport(target(), NOW, None, None, failure=FAILURE, wake_at=FAILURE.next_try)
    assert table.record_report(target(), unseen, SOON, demand) == FAILURE.next_try
    assert table.pending_requests() == {NAME: demand}


def test_a_second_request_merges_into_the_pending_one() -> None:
    table, demand = waiting()
    assert table.request_rotation_of_all() == []
    assert table.pending_requests() == {NAME: demand}
