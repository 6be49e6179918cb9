"""Finds the day on which the spending on a model jumped, so that a chart can point it out."""

from collections.abc import Iterator, Sequence
from datetime import date
from itertools import takewhile

from rotator.core.spending.activity import ActivityReport
from rotator.structs import Frozen

_MIN_BASELINE_DAYS = 7
"""A whole week, so that neither a Monday nor a weekly job looks like a surge."""

_SURGE_FACTOR = 2
_MIN_SURGE_USD = 10.0
_MIN_SHARE_OF_DAY = 0.05
"""In a large account, some minor model jumps in every month."""


class Surge(Frozen):
    """Consecutive days on which a model cost over twice as much as on any earlier day.

    Attributes:
        daily_before: the average daily credits before these days.
        daily: the average daily credits on these days.
    """

    model: str
    days: Sequence[date]
    daily_before: float
    daily: float

    @property
    def extra_cost(self) -> float:
        return (self.daily - self.daily_before) * len(self.days)


def find_largest_surge(report: ActivityReport) -> Surge | None:
    """Return the surge that has cost most, or None if there is none."""
    return max(_iter_surges(report), key=lambda surge: surge.extra_cost, default=None)


def _iter_surges(report: ActivityReport) -> Iterator[Surge]:
    minimum = max(_MIN_SURGE_USD, _MIN_SHARE_OF_DAY * report.total.credits / len(report.days))
    for model, amounts in report.sum_daily_credits_by_model().items():
        for start in range(_MIN_BASELINE_DAYS, len(amounts)):
            before = amounts[:start]
            if during := _take_above(max(minimum, _SURGE_FACTOR * max(before)), amounts[start:]):
                days = report.days[start : start + len(during)]
                yield Surge(model, days, sum(before) / len(before), sum(during) / len(during))


def _take_above(threshold: float, amounts: Sequence[float]) -> list[float]:
    return list(takewhile(lambda amount: amount > threshold, amounts))
