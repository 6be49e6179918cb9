"""The forecast of the credits, from hourly or daily readings of the account."""

from datetime import timedelta

import pytest

from rotator.core.monitoring.alerts import find_new_alerts, mark_alerts_sent
from rotator.core.spending.credit import (
    CreditBalance,
    CreditReading,
    add_reading,
    compute_daily_spend,
)
from tests.support.samples.builders import DAY, NOW


def forecast(days, runs_per_day=24):
    """Return the daily rate after each run, for this spending on each day."""
    current = CreditReading(NOW, 500.0)
    readings = [current]
    rates = []
    for amount in days:
        for _ in range(runs_per_day):
            current = CreditReading(
                current.at + DAY / runs_per_day, current.used + amount / runs_per_day
            )
            readings = add_reading(readings, current)
            rates.append(compute_daily_spend(readings, current, None))
    return rates


@pytest.mark.parametrize("runs_per_day", [1, 24])
def test_steady_spending_is_known_after_one_day(runs_per_day):
    rates = forecast([20] * 40, runs_per_day)[runs_per_day - 1 :]
    assert (min(rates), max(rates)) == pytest.approx((20, 20))


@pytest.mark.parametrize("runs_per_day", [1, 24])
@pytest.mark.parametrize("quiet_days", range(14, 38, 4))
def test_one_busy_day_counts_as_a_seventh_of_the_week(runs_per_day, quiet_days):
    assert 4 < max(forecast([2] * quiet_days + [20] + [2] * 9, runs_per_day)) < 5


def test_a_lasting_rise_counts_in_full_before_the_week_is_over():
    assert forecast([1] * 20 + [21] * 4)[-1] > 19


def test_weekends_do_not_move_the_forecast():
    rates = forecast(([70] * 5 + [0] * 2) * 6)[7 * 24 :]
    assert 47 < min(rates) <= max(rates) < 53


@pytest.mark.parametrize(
    ("grant_usage", "daily"),
    [
        ([100, 120, 140], 25),
        ([0, 4000, 4020], 15),  # A reading from before the upgrade lacks the grant.
        ([100, 120, 0], 15),  # The grant has expired.
    ],
)
def test_spending_from_grants_counts_but_their_start_and_end_do_not(grant_usage, daily):
    readings = [
        CreditReading(NOW + day * DAY, 5.0 * day, used) for day, used in enumerate(grant_usage)
    ]
    assert compute_daily_spend(readings, readings[-1], None) == daily


def test_a_reading_from_a_wrong_clock_is_dropped():
    current = CreditReading(NOW, 5.0)
    assert add_reading([CreditReading(NOW + timedelta(days=400), 4.0)], current) == [current]


@pytest.mark.parametrize(
    ("remaining", "title", "is_outage"),
    [
        (30.0, "within a week", False),
        (0.52, "almost exhausted", True),
        (0.0, "are exhausted", True),
    ],
)
def test_low_credits_are_an_outage_once_requests_can_fail(remaining, title, is_outage):
    (problem,) = CreditBalance(NOW, remaining, daily_spend=10.0).report().problems
    assert title in problem.title
    assert problem.is_outage is is_outage


@pytest.mark.parametrize(
    ("remaining", "grants", "is_notified"), [(50.5, 50, True), (51, 50, False), (0.5, 0, False)]
)
def test_grants_are_notified_only_if_nothing_else_is_left(remaining, grants, is_notified):
    alerts = CreditBalance(NOW, remaining, grants=grants).report().build_alerts()
    assert bool(alerts["*credit grants"].alerts) is is_notified


@pytest.mark.parametrize(
    ("remaining", "warn_below", "kinds"),
    [
        (25.0, None, []),
        (99.999, 100.0, []),
        (99.99, 100.0, ["CREDITS_BELOW_THRESHOLD"]),
        (-0.2, 100.0, ["CREDITS_EXHAUSTED"]),
    ],
)
def test_a_balance_below_the_threshold_is_a_problem(remaining, warn_below, kinds):
    problems = CreditBalance(NOW, remaining).report(warn_below).problems
    assert [problem.kind.name for problem in problems] == kinds


@pytest.mark.parametrize(("remaining", "warn_below"), [(25.0, None), (25.0, 10.0), (0.0, 100.0)])
def test_neither_another_threshold_nor_exhaustion_repeats_the_warning(remaining, warn_below):
    low = CreditBalance(NOW, 25.0).report(100.0).build_alerts()
    other = CreditBalance(NOW + DAY, remaining).report(warn_below).build_alerts()
    sent = mark_alerts_sent(mark_alerts_sent({}, low, NOW), other, NOW + DAY)
    assert not list(find_new_alerts(sent, low))


@pytest.mark.parametrize(
    ("remaining", "daily_spend", "warn_below", "kinds"),
    [
        (12.0, 3.0, 8.0, []),
        (7.0, 3.0, 8.0, ["CREDITS_BELOW_THRESHOLD"]),
        (12.0, 3.0, None, ["CREDITS_LOW"]),
        (12.0, 4.01, 8.0, ["CREDITS_LOW"]),
        (0.5, 3.0, 8.0, ["CREDITS_LOW", "CREDITS_BELOW_THRESHOLD"]),
        (0.0, 3.0, 8.0, ["CREDITS_EXHAUSTED"]),
    ],
)
def test_a_threshold_replaces_the_forecast_while_it_gives_two_days_notice(
    remaining, daily_spend, warn_below, kinds
):
    problems = CreditBalance(NOW, remaining, daily_spend).report(warn_below).problems
    assert [problem.kind.name for problem in problems] == kinds
