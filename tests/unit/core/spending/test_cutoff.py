"""A preview warns about each steady key that its limit then rejects, and about no idle key."""

from datetime import UTC, datetime, timedelta

import pytest

from rotator.core.keys.model import IssuedKey, KeyLimit, SpendCounters, get_limit_period_start
from rotator.core.spending.cutoff import describe_key_cutoff
from rotator.core.spending.key_rule import is_at_limit

DAY = timedelta(days=1)
LONGEST_PERIOD_DAYS = {"daily": 1, "weekly": 7, "monthly": 31}


def build_key(now, reset, daily, *, age, busy_days=None, idle_days=0):
    """Return a key that spent steadily for `busy_days`, until `idle_days` ago."""
    end = now - idle_days * DAY
    begin = end - busy_days * DAY if busy_days else now - age * DAY

    def spent_since(start):
        return daily * max(0.0, (end - max(start, begin)) / DAY)

    periods = (get_limit_period_start(period, now) for period in LONGEST_PERIOD_DAYS)
    counters = SpendCounters(spent_since(begin), *map(spent_since, periods))
    return IssuedKey(
        "0" * 64,
        "key",
        disabled=False,
        created_at=now - age * DAY,
        last_used_at=end,
        credits=counters,
        limit=50,
        limit_reset=reset,
    )


@pytest.mark.parametrize("reset", LONGEST_PERIOD_DAYS)
@pytest.mark.parametrize("day", [1, 2, 15, 28])
@pytest.mark.parametrize("month", [1, 2], ids=["January", "February, which begins on a Monday"])
def test_exactly_the_keys_that_will_be_rejected_are_named(month, day, reset):
    critical = 50 / LONGEST_PERIOD_DAYS[reset]
    for hour in (0, 9, 23):
        now = datetime(2027, month, day, hour, 30, tzinfo=UTC)

        def is_named(key, now=now):
            return is_at_limit(key) or bool(
                describe_key_cutoff(key, KeyLimit(50, reset, False), now)
            )

        for age in (1.5, 10, 400):
            assert is_named(build_key(now, reset, 1.02 * critical, age=age))
            assert not is_named(build_key(now, reset, 0.98 * critical, age=age))
        assert not is_named(build_key(now, reset, 500, age=400, busy_days=300, idle_days=32))


def test_a_lifetime_limit_is_named_only_if_it_is_reached_within_a_month():
    now = datetime(2027, 1, 15, tzinfo=UTC)
    texts = [
        describe_key_cutoff(build_key(now, None, daily, age=10), KeyLimit(50, None, False), now)
        for daily in (1, 2)
    ]
    assert texts == ["", "usually spends $2 a day, and would reach $50 lifetime around 30 January"]
