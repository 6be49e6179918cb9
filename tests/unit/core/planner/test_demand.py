"""What an operator asks for, and when it is done."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rotator.core.ledger.model import ClaimKind, ServedKey
from rotator.core.model.request import Before, Demand
from rotator.core.reasons import Reason
from tests.unit.core.builders import NOW, WRITTEN, A, B, claim, ledger, retiring, served


@pytest.mark.parametrize(
    "key", [None, served(B, minted_by_us=False, claimed_at=None)], ids=["none", "made by hand"]
)
def test_a_target_without_a_key_of_ours_is_not_rotated(key: ServedKey | None) -> None:
    assert not Demand(before=Before(A)).is_rotated(ledger(served=key))


def test_a_key_that_took_the_place_of_the_one_that_was_served_fulfils_the_demand() -> None:
    new = ledger(served=served(B, claimed_at=NOW))
    assert Demand(before=Before(A)).is_rotated(new)
    assert Demand(before=Before()).is_rotated(new)
    assert not Demand(before=Before(A)).is_rotated(ledger())


def test_nothing_fulfils_a_demand_for_which_the_ledger_was_not_read() -> None:
    assert not Demand().is_rotated(ledger())


def test_a_demand_keeps_what_the_ledger_said_when_it_was_first_read_for_it() -> None:
    first = Demand(named=False).anchored(ledger())
    assert first == Demand(named=False, before=Before(A))
    assert first.anchored(ledger(served=served(B))) is first
    assert Demand().anchored(None) == Demand(before=Before())


def test_the_rotation_that_was_under_way_does_not_count_and_no_other_change_is_one() -> None:
    asked = Demand().anchored(ledger(claim=claim(started_at=WRITTEN)))
    assert asked.before == Before(A, WRITTEN)
    assert not asked.is_rotated(ledger(served=served(B, claimed_at=WRITTEN)))
    assert asked.is_rotated(ledger(served=served(B, claimed_at=NOW)))
    assert Demand().anchored(ledger(claim=claim(ClaimKind.DISABLE))).before == Before(A)
    assert Demand().anchored(ledger(served=None)).before == Before()


def test_a_key_that_was_not_in_vault_yet_cannot_be_the_one_that_leaked() -> None:
    under_way = ledger(claim=claim(started_at=WRITTEN))
    asked = Demand(compromised=True).anchored(under_way, 3, WRITTEN)
    assert asked.is_rotated(ledger(served=served(B, claimed_at=WRITTEN)))


def test_an_emergency_waits_for_another_that_began_since_unless_a_key_is_named() -> None:
    asked = Demand(compromised=True, takes_over=True)
    emergency = claim(reason=Reason.COMPROMISED)
    assert not asked.anchored(ledger()).passes(emergency, "me")
    assert asked.anchored(ledger()).passes(emergency, emergency.holder)
    assert asked.anchored(ledger()).passes(claim(), "me")
    assert asked.anchored(ledger(claim=emergency)).passes(emergency, "me"), "it may be dead"
    assert replace(asked, elsewhere=True, before=Before(A)).passes(emergency, "me")


def test_if_it_is_known_which_key_leaked_any_other_fulfils_the_demand() -> None:
    asked = Demand(compromised=True, elsewhere=True, before=Before(A))
    assert not asked.is_rotated(ledger(served=served(A)))
    assert not asked.is_rotated(ledger(served=None))
    by_hand = served(B, minted_by_us=False, claimed_at=None)
    assert asked.is_rotated(ledger(served=by_hand, retiring=(retiring(A),)))
