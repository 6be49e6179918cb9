"""What targets spent, as the books of two looks tell it."""

from __future__ import annotations

from dataclasses import astuple
from datetime import timedelta

import pytest

from rotator.core.account.keys import Spent
from rotator.core.money.spending import Books, looked_at
from tests.unit.core.builders import NOW, A, B, issued, ledger, served


@pytest.mark.parametrize("spent", [10.0, 10.00006, 10.00004, 0.000051])
def test_a_fraction_of_a_cent_hides_nothing_that_was_spent_today(spent: float) -> None:
    ledgers = {"app": ledger(served=served(A))}
    before, after = (
        issued(A, usage=each, credits=Spent(each, each, each, each)) for each in (0.0, spent)
    )
    first = looked_at(None, NOW, {A: before}, ledgers, {})
    second = looked_at(first, NOW + timedelta(minutes=1), {A: after}, ledgers, {})
    for minute in (2, 3, 4):  # other processes read what was written down
        stored = Books.from_json(second.to_json())
        second = looked_at(stored, NOW + timedelta(minutes=minute), {A: after}, ledgers, {})
    found = second.of("app").credits
    assert astuple(found) == pytest.approx((spent,) * 4, abs=0.0001)


def test_a_deleted_key_that_was_forgotten_does_not_count_again_by_older_books() -> None:
    gone, stays = (
        issued(A, credits=Spent(100.0, 0.0, 0.0, 100.0)),
        issued(B, credits=Spent(0, 0, 0, 0)),
    )
    marked = {"app": [A, B]}
    first = looked_at(None, NOW, {A: gone, B: stays}, {}, marked)
    older = looked_at(first, NOW + timedelta(days=1), {B: stays}, {}, marked)
    newer = looked_at(older, NOW + timedelta(days=70), {B: stays}, {}, marked)
    assert newer.of_key(A) is None
    assert newer.with_seen(older).of("app").credits.total == 100.0
