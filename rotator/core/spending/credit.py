"""How long the credit lasts that the account bought."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from math import fsum

from rotator.core.keys.model import window_start
from rotator.core.spending.usage import Books, Period

_SOON = timedelta(days=7)
_LONGEST = 3650.0
_WEEK = 7


def per_day(books: Books, last_week: Period | None) -> float:
    """Return what all keys spent in a day, in US dollars, on average of the last seven days.

    Of the days before Monday, the average of that week counts; nothing, if nobody kept its books.
    """
    this_week = fsum(books.of(name).credits.weekly or 0.0 for name in books.targets)
    days = (books.at - window_start("weekly", books.at)) / timedelta(days=1)
    before = 0.0
    if last_week is not None:
        before = fsum(each.credits for each in (*last_week.targets.values(), last_week.others))
    return (this_week + before * (_WEEK - days) / _WEEK) / _WEEK


@dataclass(frozen=True, slots=True)
class Credit:
    """What was left of the credit at one time.

    Attributes:
        at: when that was.
        left: in US dollars.
        per_day: what all keys spend in a day.
    """

    at: datetime
    left: float
    per_day: float = 0.0

    @property
    def has_ended(self) -> bool:
        """Tell whether not even a cent is left. OpenRouter then refuses all calls (HTTP 402)."""
        return self.left < 0.01

    @property
    def ends_at(self) -> datetime | None:
        """Return when it ends at this pace, or None for never."""
        if self.has_ended:
            return self.at
        if not self.per_day:
            return None
        return self.at + timedelta(days=min(_LONGEST, self.left / self.per_day))

    def trouble(self) -> dict[str, str]:
        """Return what a person should know, under the name of its kind."""
        if self.has_ended:
            text = "The account's credit has ended, so OpenRouter refuses all calls: buy credits"
            return {"ended": text}
        if self.ends_at is not None and self.ends_at - self.at < _SOON:
            text = "The account's credit ends within a week at the present pace: buy credits"
            return {"ends": text}
        return {}
