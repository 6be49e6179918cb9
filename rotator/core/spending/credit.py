"""How long the credit lasts that the account bought."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from math import fsum

from rotator.core.keys.model import get_limit_period_start
from rotator.core.spending.usage import PeriodUsage, UsageSnapshot

_LOW_CREDIT_HORIZON = timedelta(days=7)
_MAX_FORECAST_DAYS = 3650.0
_DAYS_PER_WEEK = 7


def compute_daily_spend(books: UsageSnapshot, last_week: PeriodUsage | None) -> float:
    """Return what all keys spent in a day, in US dollars, on average of the last seven days.

    Of the days before Monday, the average of that week counts; nothing, if nobody kept its books.
    """
    this_week = fsum(
        books.get_target_spending(name).credits.weekly or 0.0 for name in books.targets
    )
    days = (books.observed_at - get_limit_period_start("weekly", books.observed_at)) / timedelta(
        days=1
    )
    before = 0.0
    if last_week is not None:
        before = fsum(
            each.credits for each in (*last_week.targets.values(), last_week.unmanaged_keys)
        )
    return (this_week + before * (_DAYS_PER_WEEK - days) / _DAYS_PER_WEEK) / _DAYS_PER_WEEK


@dataclass(frozen=True, slots=True)
class CreditBalance:
    """What was left of the credit at one time.

    Attributes:
        observed_at: when that was.
        remaining: in US dollars.
        daily_spend: what all keys spend in a day.
    """

    observed_at: datetime
    remaining: float
    daily_spend: float = 0.0

    @property
    def is_exhausted(self) -> bool:
        """Tell whether not even a cent is left. OpenRouter then refuses all calls (HTTP 402)."""
        return self.remaining < 0.01

    @property
    def runs_out_at(self) -> datetime | None:
        """Return when it ends at this pace, or None for never."""
        if self.is_exhausted:
            return self.observed_at
        if not self.daily_spend:
            return None
        return self.observed_at + timedelta(
            days=min(_MAX_FORECAST_DAYS, self.remaining / self.daily_spend)
        )

    def build_alerts(self) -> dict[str, str]:
        """Return what a person should know, under the name of its kind."""
        if self.is_exhausted:
            text = "The account's credits are exhausted, so OpenRouter rejects all requests: buy credits"
            return {"ended": text}
        if (
            self.runs_out_at is not None
            and self.runs_out_at - self.observed_at < _LOW_CREDIT_HORIZON
        ):
            text = "The account's credit ends within a week at the present pace: buy credits"
            return {"ends": text}
        return {}
