"""Which run times count as a schedule, and when that schedule has missed two runs."""

from datetime import timedelta
from itertools import accumulate

import pytest

from rotator.core.monitoring.run_history import RunHistory
from tests.support.samples.builders import NOW


def has_stopped(gap_hours, silent_hours) -> bool:
    history = RunHistory()
    for hours in accumulate(gap_hours, initial=0):
        history = RunHistory.from_json(history.with_run(NOW + timedelta(hours=hours)).to_json())
    return history.has_missed_two_runs(NOW + timedelta(hours=sum(gap_hours) + silent_hours))


@pytest.mark.parametrize("gap_hours", [[], [0.001, 0.001], [72], [1, 30, 200, 9]])
def test_single_repeated_or_irregular_runs_are_not_a_schedule(gap_hours) -> None:
    assert not has_stopped(gap_hours, 10_000)


def test_a_schedule_for_office_hours_may_pause_for_the_weekend() -> None:
    working_day = [1] * 8
    week = [64, *working_day, *[16, *working_day] * 4]
    assert not has_stopped(week, 64)
    assert has_stopped(week, 100)
    assert has_stopped([*week, *[1] * 100], 3)


def test_a_longer_interval_counts_at_once_and_an_outage_is_soon_forgotten() -> None:
    assert not has_stopped([1, 1, 1, 168], 300)
    assert has_stopped([1, 1, 500, 1, 1, 1, 1], 3)


def test_runs_after_the_clock_was_set_back_replace_the_later_ones() -> None:
    assert has_stopped([1, 1, -1000, 1, 1], 3)
