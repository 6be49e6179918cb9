"""What targets spent, as the books of two looks tell it."""

from __future__ import annotations

from dataclasses import astuple
from datetime import timedelta

import pytest

from rotator.core.keys.model import Spent
from rotator.core.ledger.model import Spending
from rotator.core.reasons import Reason
from rotator.core.spending.usage import Books, last, looked_at
from tests.unit.core.builders import NOW, A, B, issued, ledger, retiring, served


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
    assert astuple(found) == pytest.approx((spent,) * 4, abs=1e-9)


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


def books_after(before: Books | None, minutes: int, spent: float) -> Books:
    key = issued(A, credits=Spent(spent, spent, spent, spent))
    at = NOW + timedelta(minutes=minutes)
    return looked_at(before, at, {A: key}, {"app": ledger(served=served(A))}, {})


def test_a_closed_month_keeps_six_decimals() -> None:
    before = Books.from_json(books_after(None, 0, 1.234567).to_json())
    key = issued(A, credits=Spent(1.234569, 0.0, 0.0, 0.0))
    next_month = (NOW + timedelta(days=31)).replace(day=1)
    after = looked_at(before, next_month, {A: key}, {}, {})
    assert last("monthly", before, after).targets["app"].credits == 1.234569


@pytest.mark.parametrize("spent", [10.00006, 10.00004])
def test_books_are_shared_with_a_release_that_rounds_to_four_decimals(spent: float) -> None:
    document = books_after(None, 0, spent).to_json()
    # Release 4 reads seven figures, and ignores a key whose stored total exceeds its rounded total.
    rounded = [0, *[round(spent, 4)] * 3, 0.0, 0.0, 0.0]
    assert document["targets"]["app"][:7] == document["keys"][A[:16]][2:9] == rounded
    document["targets"]["app"], document["keys"][A[:16]][2:] = rounded, rounded
    books = books_after(Books.from_json(document), 1, spent)
    assert astuple(books.of("app").credits) == pytest.approx((spent,) * 4, abs=1e-9)
    assert books.at_least(NOW) == frozenset()


@pytest.mark.parametrize(
    ("recorded", "spent", "at_least"),
    [
        ((), 0.0, False),
        ((retiring(B, Reason.NEVER_SERVED),), 0.0, False),
        ((retiring(B),), 0.0, True),
        ((), 0.5, True),
    ],
    ids=["not recorded yet", "never served", "served", "used"],
)
def test_a_deleted_key_makes_the_sum_a_lower_bound_only_if_it_can_have_been_used(
    recorded: tuple, spent: float, at_least: bool
) -> None:
    """A rotation that is killed after its create leaves a key that rotator deletes later."""
    keys = {A: issued(A), B: issued(B, credits=Spent(spent, spent, spent, spent))}
    ledgers = {"app": ledger(served=served(A), retiring=recorded)}
    before = looked_at(None, NOW, keys, ledgers, {"app": [A, B]})
    after = looked_at(before, NOW + timedelta(hours=1), {A: keys[A]}, ledgers, {"app": [A]})
    assert bool(after.with_unseen(ledgers).at_least(NOW - timedelta(days=90))) is at_least


def test_the_first_books_count_a_deleted_key_that_two_targets_shared_once():
    def deleted_with(dollars, *, by_us):
        spent = Spending(NOW, Spent(dollars, dollars, dollars, dollars), Spent())
        key = retiring(B, spending=spent, delete_claimed=by_us)
        return ledger(deleted=(key,), deleted_spending=spent)

    ledgers = {"left": deleted_with(3.0, by_us=False), "stayed": deleted_with(10.0, by_us=True)}
    books = looked_at(None, NOW, {}, ledgers, {})
    assert {name: books.of(name).credits.monthly for name in ledgers} == {
        "left": 3.0,
        "stayed": 7.0,
    }
