"""The account's credit balance, and a forecast of when it runs out."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from math import fsum

from rotator.core.keys.model import get_limit_period_start
from rotator.core.spending.usage import PeriodUsage, UsageSnapshot

_LOW_CREDIT_HORIZON = timedelta(days=7)
_MAX_FORECAST_DAYS = 3650.0
_DAYS_PER_WEEK = 7


def compute_daily_spend(usage: UsageSnapshot, last_week: PeriodUsage | None) -> float:
    """Return the account's average daily spending over the last seven days, in US dollars.

    Days before Monday are estimated from last week's average, or count as zero if `last_week` is
    None.
    """
    this_week = fsum(
        usage.get_target_spending(name).credits.weekly or 0.0 for name in usage.targets
    )
    days_elapsed = (
        usage.observed_at - get_limit_period_start("weekly", usage.observed_at)
    ) / timedelta(days=1)
    spent_last_week = 0.0
    if last_week is not None:
        spent_last_week = fsum(
            amount.credits for amount in (*last_week.targets.values(), last_week.unmanaged_keys)
        )
    return (
        this_week + spent_last_week * (_DAYS_PER_WEEK - days_elapsed) / _DAYS_PER_WEEK
    ) / _DAYS_PER_WEEK


@dataclass(frozen=True, slots=True)
class CreditBalance:
    """The account's remaining credits at a point in time.

    Attributes:
        observed_at: when the balance was read.
        remaining: the balance in US dollars.
        daily_spend: the average daily spending of all keys.
    """

    observed_at: datetime
    remaining: float
    daily_spend: float = 0.0

    @property
    def is_exhausted(self) -> bool:
        """Whether less than a cent is left. OpenRouter then rejects paid requests with HTTP 402."""
        return self.remaining < 0.01

    @property
    def runs_out_at(self) -> datetime | None:
        """When the credits run out at the current rate, at most ten years ahead.

        If they are already exhausted, this is `observed_at`, whatever the rate. It is None only if
        credits remain and nothing is being spent.
        """
        if self.is_exhausted:
            return self.observed_at
        if not self.daily_spend:
            return None
        return self.observed_at + timedelta(
            days=min(_MAX_FORECAST_DAYS, self.remaining / self.daily_spend)
        )

    def build_alerts(self) -> dict[str, str]:
        """Return an alert if credits are exhausted ("ended") or run out within a week ("ends")."""
        if self.is_exhausted:
            text = "The account's credits are exhausted, so OpenRouter rejects paid requests: buy credits"
            return {"ended": text}
        runs_out_at = self.runs_out_at
        if runs_out_at is not None and runs_out_at - self.observed_at < _LOW_CREDIT_HORIZON:
            text = (
                "The account's credits will run out within a week at the current rate: buy credits"
            )
            return {"ends": text}
        return {}
