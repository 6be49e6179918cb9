"""Spend counters and limit periods."""

from datetime import UTC, datetime, timedelta

import pytest

from rotator.core.keys.model import SpendCounters, get_limit_period_end, get_limit_period_start
from rotator.core.ledger.model import SpendingReading
from rotator.core.target import LimitReset

SPENT = SpendCounters(total=4.0, daily=1.0, weekly=2.0, monthly=3.0)
WEDNESDAY = datetime(2026, 7, 1, tzinfo=UTC)  # also the first of a month


def test_each_limit_period_uses_its_own_spend_counter() -> None:
    assert (SPENT.get_period_amount("daily"), SPENT.get_period_amount("weekly")) == (1.0, 2.0)
    assert (SPENT.get_period_amount("monthly"), SPENT.get_period_amount(None)) == (3.0, 4.0)
    assert SpendCounters(total=4.0).get_period_amount("monthly") is None


@pytest.mark.parametrize(
    ("reset", "began", "ends"),
    [("daily", (7, 2), (7, 3)), ("weekly", (6, 29), (7, 6)), ("monthly", (7, 1), (8, 1))],
)
def test_a_day_a_week_and_a_month_begin_at_midnight_utc(
    reset: LimitReset, began: tuple[int, int], ends: tuple[int, int]
) -> None:
    began_at = datetime(2026, *began, tzinfo=UTC)
    for hours in (24, 47.9):
        now = WEDNESDAY + timedelta(hours=hours)
        assert get_limit_period_start(reset, now) == began_at
        assert get_limit_period_end(reset, now) == datetime(2026, *ends, tzinfo=UTC)


@pytest.mark.parametrize("month", range(1, 13))
def test_each_month_ends_when_the_next_begins(month: int) -> None:
    first = datetime(2026, month, 1, tzinfo=UTC)
    assert get_limit_period_end("monthly", first) == datetime(
        2026 + month // 12, month % 12 + 1, 1, tzinfo=UTC
    )


@pytest.mark.parametrize(
    ("seen", "counts"),
    [
        (timedelta(minutes=-1), SpendCounters(4.0, 0.0, 2.0, 0.0)),
        (timedelta(minutes=14), SpendCounters(4.0, 0.0, 2.0, 0.0)),
        (timedelta(minutes=15), SPENT),
    ],
)
def test_a_reading_from_before_or_just_after_midnight_does_not_count_for_the_new_day(
    seen: timedelta, counts: SpendCounters
) -> None:
    assert SPENT.without_past_periods(WEDNESDAY + seen, WEDNESDAY + timedelta(hours=3)) == counts


def test_spending_adds_up_and_ends_with_its_day_week_and_month() -> None:
    tuesday = SpendingReading(WEDNESDAY - timedelta(hours=1), SPENT, SpendCounters())
    wednesday = SpendingReading(WEDNESDAY + timedelta(hours=9), SPENT, SpendCounters(total=0.5))
    together = tuesday + wednesday
    assert together.credits == SpendCounters(total=8.0, daily=1.0, weekly=4.0, monthly=3.0)
    assert together.byok.total == 0.5
    assert together.without_past_periods(WEDNESDAY + timedelta(days=6)).credits == SpendCounters(
        8.0, 0.0, 0.0, 3.0
    )
