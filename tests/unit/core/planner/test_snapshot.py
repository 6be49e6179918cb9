"""What a snapshot says of itself."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import pytest

from rotator.core.ledger.model import ClaimKind
from rotator.core.model.request import Demand
from rotator.core.model.snapshot import LedgerSeen, Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings
from tests.unit.core.builders import (
    DELETED,
    FOREIGN,
    HOUR,
    MINUTE,
    NOW,
    A,
    B,
    claim,
    issued,
    ledger,
    listing,
    looks,
    marked,
    plan,
    retiring,
    seen,
    served,
    snapshot,
    target,
    without_ledger,
)

SECOND = timedelta(seconds=1)


def test_a_version_has_moved_by_number_by_time_or_by_what_it_holds() -> None:
    assert not snapshot().version_moved()
    assert not snapshot(secret=seen(3, A)).version_moved()
    assert snapshot(secret=seen(4)).version_moved()
    assert snapshot(secret=seen(3, created_time=NOW)).version_moved()
    assert snapshot(secret=seen(3, B)).version_moved()


def test_a_foreign_value_has_moved_by_number_or_time() -> None:
    book = ledger(served=None, foreign=FOREIGN)
    assert not snapshot(book).version_moved()
    assert snapshot(book, secret=seen(4)).version_moved()


def test_where_nothing_is_remembered_any_live_version_is_news() -> None:
    book = ledger(served=None)
    assert snapshot(book).version_moved()
    assert not snapshot(book, secret=DELETED).version_moved()


def test_waits_begin_by_the_later_clock_and_end_by_the_earlier() -> None:
    observed = snapshot(vault_now=NOW - HOUR)
    assert (observed.safe_now, observed.late_now) == (NOW - HOUR, NOW)
    assert observed.clocks_disagree()
    assert not snapshot(vault_now=NOW - 5 * MINUTE).clocks_disagree()


def test_a_look_of_this_pass_weighs_more_than_a_listing() -> None:
    observed = snapshot(looks=looks(gone=(A,)), listing=listing(issued(A), issued(B)))
    gone, listed = observed.look(A), observed.look(B)
    assert gone is not None
    assert gone.key is None
    assert listed is not None
    assert listed.key == issued(B)
    assert snapshot().look(A) is None


def test_a_marker_counts_for_this_installation_and_target_only() -> None:
    assert snapshot().marker_of(issued(A)) is not None
    for name in ("by hand", marked(target="payroll"), marked(installation="f" * 16)):
        assert snapshot().marker_of(issued(A, name=name)) is None


def test_a_target_is_in_each_workspace_that_its_configuration_or_ledger_names() -> None:
    billing = target(key=KeySettings(workspace_id="configured"))
    assert without_ledger(target=billing).workspaces() == {"configured"}
    book = ledger(
        served=served(workspace="served"),
        retiring=(retiring(workspace="old"), retiring(workspace=None)),
        claim=claim(workspace="claimed"),
    )
    named = {"configured", "served", "old", "claimed"}
    assert snapshot(book, target=billing).workspaces() == named
    assert snapshot(ledger(served=None)).workspaces() == frozenset()


# A claim's end.


def claimed(written: datetime, kind: ClaimKind = ClaimKind.ROTATE, **changes: Any) -> Snapshot:
    """A target with a claim, whose ledger was written at some time."""
    book = ledger(claim=claim(kind, **changes))
    return snapshot(stored=LedgerSeen(7, written, book))


def test_a_claim_ends_by_its_own_timeout_whatever_ours_is() -> None:
    patient = claimed(NOW - 5 * MINUTE, timeout=HOUR)
    assert patient.stored.claim_expires_at() == NOW + 55 * MINUTE
    assert not patient.claim_is_over()
    assert claimed(NOW - 5 * MINUTE).claim_is_over()
    assert not claimed(NOW - 5 * MINUTE + SECOND).claim_is_over()


def test_an_edit_by_somebody_else_does_not_make_a_claim_young_again() -> None:
    """Its age counts from its holder's last write, which such an edit writes down."""
    repeated_hold = claimed(NOW, written_at=NOW - 5 * MINUTE)
    assert repeated_hold.stored.claim_expires_at() == NOW
    assert repeated_hold.claim_is_over()


@pytest.mark.parametrize("kind", ClaimKind)
def test_an_emergency_waits_for_the_end_of_no_claim_but_a_rollbacks(kind: ClaimKind) -> None:
    young = claimed(NOW, kind)
    for demand in (Demand(), Demand(compromised=True)):
        assert not replace(young, demand=demand).claim_is_over()
    emergency = replace(young, demand=Demand(compromised=True, takes_over=True))
    assert emergency.claim_is_over() is (kind is not ClaimKind.ROLLBACK)
    assert (plan(emergency).reason is Reason.CLAIMED) is (kind is ClaimKind.ROLLBACK)


def test_without_a_claim_none_is_over() -> None:
    assert not snapshot(demand=Demand(takes_over=True)).claim_is_over()
