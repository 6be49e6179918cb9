"""A program that runs away at night: a target spends far more today than on the days before."""

from __future__ import annotations

from datetime import datetime
from math import inf

from rotator.core.formatting import format_money
from rotator.core.keys.model import get_limit_period_start
from rotator.core.spending.usage import PeriodUsage, SpendAmount, UsageSnapshot
from rotator.core.target import LimitReset

_ANOMALY_FACTOR = 5
_MIN_ANOMALY_USD = 20.0
"""US dollars of one day. Less is no disaster, however little it was before."""

_MIN_BASELINE_DAYS = 3
"""From so many days of a month on, they say what is usual. Before, the last month counts, too."""

_DAYS_PER_MONTH = 30


def needs_last_month(at: datetime) -> bool:
    """Tell whether this month has too few days to show what is usual."""
    return _count_elapsed_days("monthly", at) < _MIN_BASELINE_DAYS


def _count_elapsed_days(reset: LimitReset, at: datetime) -> int:
    return (get_limit_period_start("daily", at) - get_limit_period_start(reset, at)).days


def find_spend_anomalies(
    books: UsageSnapshot, last_month: PeriodUsage | None, *, only_byok: bool = False
) -> dict[str, str]:
    """Return what targets spent today that never spent that much, by name.

    Usual is the most of what a day cost this week, this month and last month, as far as that is known.

    Args:
        only_byok: count only BYOK spending, because a limit bounds the rest.
    """
    found: dict[str, str] = {}
    week, month = (
        _count_elapsed_days("weekly", books.observed_at),
        _count_elapsed_days("monthly", books.observed_at),
    )
    for name in books.targets:
        seen = books.get_target_spending(name)
        spent = seen.byok if only_byok else seen.credits + seen.byok
        today = spent.daily or 0.0
        before = [((spent.weekly or 0.0) - today, week), ((spent.monthly or 0.0) - today, month)]
        if last_month is not None:
            last = last_month.targets.get(name, SpendAmount())
            before.append((last.byok if only_byok else last.credits + last.byok, _DAYS_PER_MONTH))
        usual = max((amount / days for amount, days in before if days), default=inf)
        if today >= _MIN_ANOMALY_USD and today > _ANOMALY_FACTOR * usual:
            found[name] = (
                f"has spent {format_money(today)} today, and about {format_money(usual)} a day before"
            )
    return found
