"""Estimates when a key's usual spending reaches a limit, for the commands that set one."""

from datetime import datetime, timedelta

from rotator.core.formatting import format_limit, format_money
from rotator.core.keys.model import (
    IssuedKey,
    KeyLimit,
    find_invalid_reason,
    get_limit_period_end,
    get_limit_period_start,
)
from rotator.core.spending.budget import count_against_limit

_DAY = timedelta(days=1)
_WEEK = timedelta(days=7)

_LIFETIME_HORIZON = timedelta(days=31)
"""Any spending reaches a lifetime limit one day, so only the near future deserves a warning."""

_PERIODS_AHEAD = 3
"""The rest of this period and two whole ones, of which one is a month of 31 days."""


def estimate_daily_spend(key: IssuedKey, limit: KeyLimit, now: datetime) -> float:
    """Return the higher daily average of this week's and this month's completed days.

    Until those cover a week, the average of the key's lifetime counts too. An idle key's rate is 0.
    """
    spent = key.credits + key.byok if limit.include_byok else key.credits
    is_idle = key.last_used_at is not None and now - key.last_used_at > _WEEK and not spent.weekly
    if is_idle or find_invalid_reason(key, now) is not None:
        return 0.0
    today = get_limit_period_start("daily", now)
    rates = [0.0]
    covered = timedelta()
    for period in ("weekly", "monthly"):
        start = get_limit_period_start(period, now)
        if (span := today - max(start, key.created_at or start)) >= _DAY:
            amount = (spent.get_period_amount(period) or 0.0) - (spent.daily or 0.0)
            rates.append(amount / (span / _DAY))
            covered = max(covered, span)
    if covered < _WEEK and key.created_at is not None:
        rates.append((spent.total or 0.0) / max(1.0, (now - key.created_at) / _DAY))
    return max(rates)


def describe_cutoff(daily_spend: float, spent: float, limit: KeyLimit, now: datetime) -> str:
    """Say when a limit will be reached, as the rest of a sentence about the spender, or return "".

    Args:
        spent: what counts against the limit in its current period.
    """
    if limit.amount is None or spent >= limit.amount or daily_spend <= 0:
        return ""
    start = now
    for _ in range(_PERIODS_AHEAD if limit.reset else 1):
        end = get_limit_period_end(limit.reset, start) or now + _LIFETIME_HORIZON
        if (days := (limit.amount - spent) / daily_spend) <= (end - start) / _DAY:
            at = start + days * _DAY
            hour = f", {at:%H}:00 UTC" if limit.reset == "daily" else ""
            return (
                f"usually spends {format_money(daily_spend)} a day, and would reach "
                f"{format_limit(limit.amount, limit.reset)} around {at.day} {at:%B}{hour}"
            )
        start = end
        spent = 0.0
    return ""


def describe_key_cutoff(key: IssuedKey, limit: KeyLimit, now: datetime) -> str:
    """Return `describe_cutoff` for a limit that applies to one key."""
    spent = count_against_limit(limit, key) or 0.0
    return describe_cutoff(estimate_daily_spend(key, limit, now), spent, limit, now)
