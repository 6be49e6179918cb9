"""Detection of spend anomalies: a target or key spends far more on a day than it used to.

OpenRouter's weekly and monthly counters include an anomaly from its second day on, so the baseline
comes from a short history of days instead, which the key listings provide.
"""

from copy import replace
from datetime import date, datetime, timedelta
from itertools import dropwhile
from typing import NamedTuple

from rotator.core.formatting import format_money
from rotator.core.keys.model import SpendCounters
from rotator.core.spending.activity import format_day
from rotator.core.spending.usage import is_near_daily_reset
from rotator.structs import Frozen

MIN_ANOMALY_USD = 20.0
"""Daily spending below this amount is never an anomaly, however low the baseline is."""

HISTORY_DAYS = 15
"""Yesterday, and two whole weeks before it."""

_ANOMALY_FACTOR = 5
_ORDINARY_FACTOR = 2
_WEEK = 7

_MIN_BASELINE_DAYS = 3
"""Full days that this month needs to serve as a baseline. Until then, earlier months count too."""


class Anomaly(NamedTuple):
    """An anomaly's first day, and the usual daily spending before it."""

    since: date
    usual: float


class SpendHistory(Frozen):
    """The recent spending of a target or key. It changes once a day, and when an anomaly begins.

    Attributes:
        day: the day of the latest reading.
        total: the lifetime spending before `day`.
        amounts: the spending on each of the days before `day`, oldest first.
        anomaly: it lasts until an ordinary day has ended, or for a week at most.
    """

    day: date
    total: float
    amounts: tuple[float, ...]
    anomaly: Anomaly | None = None

    def describe(self, anomaly: Anomaly, spent: SpendCounters) -> str:
        """Describe this history's anomaly, as the rest of a sentence about the spender."""
        age = (self.day - anomaly.since).days
        amount = (spent.total or 0.0) - self.total + sum(self.amounts[HISTORY_DAYS - age :])
        when = f"since {format_day(anomaly.since)}" if age else "today"
        usual = format_money(anomaly.usual)
        return f"has spent {format_money(amount)} {when}, compared with a usual {usual} a day"


def needs_earlier_months(now: datetime) -> bool:
    """Return whether this month is too young to start a history."""
    return now.day <= _MIN_BASELINE_DAYS


def advance_history(
    history: SpendHistory | None, spent: SpendCounters, now: datetime, earlier: float | None = None
) -> SpendHistory | None:
    """Return the history after a reading, or None while there is nothing to start one from.

    Args:
        earlier: the average daily spending in earlier months, if it is known.
    """
    if spent.total is None or spent.daily is None or is_near_daily_reset(now):
        return history
    total = round(spent.total - spent.daily, 4)
    if history is None:
        if (usual := _estimate_usual(spent, now, earlier)) is None:
            return None
        history = SpendHistory(now.date(), total, (round(usual, 2),) * HISTORY_DAYS)
    elapsed = (now.date() - history.day).days
    if elapsed < 0:  # Another process has stored a later reading.
        return history
    for _ in range(elapsed):
        history = _close_day(history, round(max(0.0, total - history.total) / elapsed, 2))
    # Within a day, the total jumps if a target adopts a key together with its past spending.
    if elapsed or total - history.total >= MIN_ANOMALY_USD:
        history = replace(history, total=total)
    return _detect(history, min(spent.daily, round(spent.total - history.total, 2)))


def _estimate_usual(spent: SpendCounters, now: datetime, earlier: float | None) -> float | None:
    """Return the highest daily average that the counters give for the time before today."""
    periods = ((spent.weekly, now.weekday()), (spent.monthly, now.day - 1))
    today = spent.daily or 0.0
    averages = [max(0.0, (amount or 0.0) - today) / days for amount, days in periods if days]
    if earlier is None and (past := (spent.total or 0.0) - today) < MIN_ANOMALY_USD:
        earlier = past / _WEEK
    if earlier is not None and needs_earlier_months(now):
        averages.append(earlier)
    return max(averages, default=None)


def _close_day(history: SpendHistory, amount: float) -> SpendHistory:
    """Add the amount of a completed day, which may have become unusual after its last reading."""
    anomaly = _detect(history, amount).anomaly
    day = history.day + timedelta(days=1)
    if anomaly is not None:
        is_ordinary = amount < max(MIN_ANOMALY_USD, _ORDINARY_FACTOR * anomaly.usual)
        if is_ordinary or (day - anomaly.since).days > _WEEK:
            anomaly = None
    return replace(history, day=day, amounts=(*history.amounts[1:], amount), anomaly=anomaly)


def _detect(history: SpendHistory, amount: float) -> SpendHistory:
    """Return the history with a new anomaly if `amount` is unusual for its day."""
    # An anomaly may have begun late yesterday, so yesterday is not part of the baseline.
    *before, yesterday = history.amounts
    if history.total < sum(history.amounts) + 1:  # The days before the first use say nothing.
        before = list(dropwhile(lambda earlier: not earlier, before)) or [0.0]
    usual = max(sum(days) / len(days) for days in (before, before[-_WEEK:]))
    same_weekday = max(history.amounts[-_WEEK::-_WEEK])
    threshold = max(_ANOMALY_FACTOR * usual, _ORDINARY_FACTOR * same_weekday)
    if history.anomaly is not None:
        # Only another jump is news. The level of an anomaly is known after its first full day.
        age = (history.day - history.anomaly.since).days
        level = max(before[1 - age :]) if age > 2 else yesterday
        threshold = max(threshold, _ANOMALY_FACTOR * level)
    if amount < MIN_ANOMALY_USD or amount <= threshold:
        return history
    return replace(history, anomaly=Anomaly(history.day, round(usual, 2)))
