"""Spend anomalies over months of hourly readings."""

from datetime import UTC, datetime, timedelta

import pytest

from rotator.core.keys.model import SpendCounters
from rotator.core.spending.anomalies import advance_history

START = datetime(2027, 1, 1, tzinfo=UTC)
FEBRUARY = 31 * 24


def iter_readings(rate, hours, start=START):
    """Yield the hour, the time and the counters of a key that spends `rate(hour)` a day."""
    total = daily = weekly = monthly = 0.0
    for hour in range(hours):
        now = start + timedelta(hours=hour, minutes=30)
        if now.hour == 0:
            daily = 0.0
            weekly = weekly if now.weekday() else 0.0
            monthly = monthly if now.day > 1 else 0.0
        half = rate(hour) / 48
        yield hour, now, SpendCounters(total + half, daily + half, weekly + half, monthly + half)
        total, daily, weekly, monthly = (old + 2 * half for old in (total, daily, weekly, monthly))


def find_alert_hours(rate, hours=90 * 24, every=1):
    """Return the hour of each new anomaly. The readings begin after three weeks."""
    history = None
    found = {}
    for hour, now, spent in iter_readings(rate, hours):
        if hour >= 21 * 24 and hour % every == 0:
            history = advance_history(history, spent, now)
            if history.anomaly:
                found.setdefault(history.anomaly.since, hour)
    return list(found.values())


@pytest.mark.parametrize("every", [1, 24], ids=["hourly", "daily"])
def test_a_lasting_sixfold_surge_is_found_once_within_two_days(sample, every):
    for start in sample(range(FEBRUARY, FEBRUARY + 31 * 24), one_in=30):
        (found,) = find_alert_hours(
            lambda hour, start=start: 120 if hour >= start else 20, start + 20 * 24, every
        )
        assert 0 <= found - start < 48


def test_a_sudden_surge_is_found_in_its_first_hour_and_so_is_another_jump():
    steps = {FEBRUARY + 10: 5000, FEBRUARY + 4 * 24: 2_000_000}
    assert find_alert_hours(
        lambda hour: max([20, *(steps[at] for at in steps if hour >= at)])
    ) == list(steps)


@pytest.mark.parametrize(
    ("rate", "count"),
    [
        (lambda hour: 0 if hour // 24 % 7 in (1, 2) else 300, 0),
        (lambda hour: 20 * 1.1 ** (hour / 24), 0),
        (lambda hour: 7200 if hour % 168 == 100 else 1, 1),
        (lambda hour: 19 if hour > FEBRUARY else 0, 0),
    ],
    ids=["weekdays", "steady growth", "only the first run of a weekly job", "cheap"],
)
def test_ordinary_patterns_are_not_anomalies(rate, count):
    assert len(find_alert_hours(rate)) == count


def test_the_past_spending_of_an_adopted_key_is_not_an_anomaly():
    now = START + timedelta(days=10.5)
    history = advance_history(None, SpendCounters(101, 1, 1, 101), now)
    history = advance_history(history, SpendCounters(901, 2, 2, 901), now)
    assert not advance_history(
        history, SpendCounters(905, 1, 6, 905), now + timedelta(days=1)
    ).anomaly


@pytest.mark.parametrize(
    ("day", "today", "week", "month", "earlier", "usual"),
    [
        (15, 300, 304, 356, None, 4),
        (15, 300, 304, 1700, None, None),
        (15, 19, 19, 19, None, None),
        (1, 300, 304, 300, 4, 4),
        (1, 300, 304, 300, 100, None),
        (2, 300, 308, 304, None, 4),  # in rotator's first month
        (22, 25, 50, 50, None, None),  # a target that was added yesterday
    ],
)
def test_the_first_reading_is_compared_with_the_counters(day, today, week, month, earlier, usual):
    now = datetime(2026, 12, day, 4, tzinfo=UTC)
    anomaly = advance_history(None, SpendCounters(5000, today, week, month), now, earlier).anomaly
    assert (anomaly and anomaly.usual) == usual
