"""A program that runs away at night: a target spends far more today than on the days before."""

from __future__ import annotations

from datetime import datetime
from math import inf

from rotator.core.formatting import money
from rotator.core.keys.model import window_start
from rotator.core.spending.usage import Amount, Books, Period
from rotator.core.target import LimitReset

_TIMES = 5
_LEAST = 20.0
"""US dollars of one day. Less is no disaster, however little it was before."""

_ENOUGH = 3
"""From so many days of a month on, they say what is usual. Before, the last month counts, too."""

_MONTH = 30


def needs_last_month(at: datetime) -> bool:
    """Tell whether this month has too few days to show what is usual."""
    return _days_before("monthly", at) < _ENOUGH


def _days_before(reset: LimitReset, at: datetime) -> int:
    return (window_start("daily", at) - window_start(reset, at)).days


def runaways(books: Books, last_month: Period | None, *, only_byok: bool = False) -> dict[str, str]:
    """Return what targets spent today that never spent that much, by name.

    Usual is the most of what a day cost this week, this month and last month, as far as that is known.

    Args:
        only_byok: count only BYOK spending, because a limit bounds the rest.
    """
    found: dict[str, str] = {}
    week, month = _days_before("weekly", books.at), _days_before("monthly", books.at)
    for name in books.targets:
        seen = books.of(name)
        spent = seen.byok if only_byok else seen.credits + seen.byok
        today = spent.daily or 0.0
        before = [((spent.weekly or 0.0) - today, week), ((spent.monthly or 0.0) - today, month)]
        if last_month is not None:
            last = last_month.targets.get(name, Amount())
            before.append((last.byok if only_byok else last.credits + last.byok, _MONTH))
        usual = max((amount / days for amount, days in before if days), default=inf)
        if today >= _LEAST and today > _TIMES * usual:
            found[name] = f"has spent {money(today)} today, and about {money(usual)} a day before"
    return found
