"""Detection of spend anomalies: a target spends far more today than on previous days."""

from __future__ import annotations

from datetime import datetime
from math import inf

from rotator.core.formatting import format_money
from rotator.core.keys.model import IssuedKey, get_limit_period_start
from rotator.core.spending.usage import PeriodUsage, SpendAmount, UsageSnapshot
from rotator.core.target import LimitReset

_ANOMALY_FACTOR = 5
_MIN_ANOMALY_USD = 20.0
"""Daily spending below this amount is never an anomaly, however low the baseline is."""

_MIN_BASELINE_DAYS = 3
"""Full days that this month needs to serve as a baseline. Until then, last month is used too."""

_DAYS_PER_MONTH = 30


def needs_last_month(at: datetime) -> bool:
    """Return whether this month is too young to give a baseline without last month's usage."""
    return _count_elapsed_days("monthly", at) < _MIN_BASELINE_DAYS


def _count_elapsed_days(reset: LimitReset, at: datetime) -> int:
    """Return the number of full days since the current week or month began."""
    return (get_limit_period_start("daily", at) - get_limit_period_start(reset, at)).days


def find_spend_anomalies(
    usage: UsageSnapshot, last_month: PeriodUsage | None, *, only_byok: bool = False
) -> dict[str, str]:
    """Return a description for each target whose spending today is far above its baseline.

    The baseline is the highest daily average of this week, this month and last month, excluding
    today. A target without any of these has no anomaly. An anomaly is more than five times the
    baseline, and at least $20.

    Args:
        only_byok: count only BYOK spending, because a limit bounds the rest.
    """
    anomalies: dict[str, str] = {}
    days_this_week = _count_elapsed_days("weekly", usage.observed_at)
    days_this_month = _count_elapsed_days("monthly", usage.observed_at)
    for name in usage.targets:
        reading = usage.get_target_spending(name)
        spent = reading.byok if only_byok else reading.credits + reading.byok
        today = spent.daily or 0.0
        periods = [
            ((spent.weekly or 0.0) - today, days_this_week),
            ((spent.monthly or 0.0) - today, days_this_month),
        ]
        if last_month is not None:
            amount = last_month.targets.get(name, SpendAmount())
            spent_last_month = amount.byok if only_byok else amount.credits + amount.byok
            periods.append((spent_last_month, _DAYS_PER_MONTH))
        if description := _describe_anomaly(today, periods):
            anomalies[name] = description
    return anomalies


def describe_key_anomaly(key: IssuedKey, now: datetime, *, only_byok: bool = False) -> str:
    """Describe one key's anomaly as `find_spend_anomalies` does, or return "" if it has none.

    A listing does not have last month's spending, so the key's lifetime takes its place.
    """
    today = (key.byok.daily or 0.0) + (0.0 if only_byok else key.credits.daily or 0.0)
    if today < _MIN_ANOMALY_USD:
        return ""
    spent = key.byok if only_byok else key.credits + key.byok
    periods = [
        ((spent.weekly or 0.0) - today, _count_elapsed_days("weekly", now)),
        ((spent.monthly or 0.0) - today, _count_elapsed_days("monthly", now)),
    ]
    if needs_last_month(now) and key.created_at is not None:
        lifetime = (spent.get_period_amount(None) or 0.0) - today
        periods.append((lifetime, max(1, (now - key.created_at).days)))
    return _describe_anomaly(today, periods)


def _describe_anomaly(today: float, periods: list[tuple[float, int]]) -> str:
    """Describe today's spending if it is far above that of each (amount, days), or return ""."""
    baseline = max((max(0.0, amount) / days for amount, days in periods if days), default=inf)
    if today < _MIN_ANOMALY_USD or today <= _ANOMALY_FACTOR * baseline:
        return ""
    return f"has spent {format_money(today)} today, compared with a usual {format_money(baseline)} a day"
