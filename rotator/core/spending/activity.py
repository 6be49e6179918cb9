"""Spending by day and model in the last 30 completed days, as ``GET /activity`` reports it."""

from collections import defaultdict
from collections.abc import Iterable
from datetime import date, datetime, timedelta
from typing import NamedTuple

from rotator.core.spending.usage import SpendAmount
from rotator.structs import Frozen, field

ACTIVITY_DAYS = 30

SETTLING_TIME = timedelta(minutes=30)
"""How long a day's figures grow after midnight UTC. A request counts for the day of its start."""


class ActivityCounts(NamedTuple):
    """Numbers of requests and tokens, including BYOK. None means unknown."""

    requests: int | None = None
    prompt_tokens: int | None = None
    completion_tokens: int | None = None


class ActivityRow(Frozen):
    """Spending on one model on one UTC day. A model has a row for each provider that served it."""

    day: date
    model: str
    spent: SpendAmount
    counts: ActivityCounts = field(default_factory=ActivityCounts)


class DaySpan(Frozen):
    """The UTC days from `first` to `last`, both included."""

    first: date = date.min
    last: date = date.max

    def __contains__(self, day: date) -> bool:
        return self.first <= day <= self.last


class ActivityReport(Frozen):
    """The spending of an account, or of some of its keys.

    Attributes:
        days: the last 30 completed days, oldest first.
        rows: the spending on those days.
        gap_days: the days on which a key whose activity is unavailable may have spent something.
        is_settling: whether the last day ended so recently that OpenRouter is still counting it.
        observed_at: when the rows were requested.
    """

    days: tuple[date, ...]
    rows: tuple[ActivityRow, ...]
    gap_days: frozenset[date]
    is_settling: bool
    observed_at: datetime

    @property
    def incomplete_days(self) -> frozenset[date]:
        """The days whose figures are lower bounds."""
        return self.gap_days | {self.days[-1]} if self.is_settling else self.gap_days

    @property
    def total(self) -> SpendAmount:
        return sum((row.spent for row in self.rows), SpendAmount())

    def sum_by_day(self) -> dict[date, SpendAmount]:
        """Return the spending on each of the days, oldest first."""
        totals = dict.fromkeys(self.days, SpendAmount())
        for row in self.rows:
            totals[row.day] += row.spent
        return totals

    def sum_by_model(self) -> dict[str, SpendAmount]:
        """Return the spending on each model that was used, highest first."""
        totals = defaultdict[str, SpendAmount](SpendAmount)
        for row in self.rows:
            totals[row.model] += row.spent
        return dict(
            sorted(totals.items(), key=lambda item: (-item[1].credits, -item[1].byok, item[0]))
        )

    def sum_daily_credits_by_model(self) -> dict[str, list[float]]:
        """Return each model's credits for each of `days`, in the order of `sum_by_model`."""
        series = {model: [0.0] * len(self.days) for model in self.sum_by_model()}
        for row in self.rows:
            series[row.model][(row.day - self.days[0]).days] += row.spent.credits
        return series


def sum_counts(rows: Iterable[ActivityRow]) -> ActivityCounts:
    """Return the rows' totals. A total is unknown if any of its parts is."""
    columns = zip(ActivityCounts(0, 0, 0), *(row.counts for row in rows), strict=True)
    return ActivityCounts(*(None if None in column else sum(column) for column in columns))


def list_activity_days(now: datetime) -> tuple[date, ...]:
    """Return the last 30 completed UTC days, oldest first."""
    return tuple(now.date() - timedelta(days=age) for age in range(ACTIVITY_DAYS, 0, -1))


def build_activity_report(
    rows: Iterable[ActivityRow], now: datetime, gaps: Iterable[DaySpan] = ()
) -> ActivityReport:
    """Return the report as of `now`. Other days are dropped, because OpenRouter may send 31."""
    days = list_activity_days(now)
    return ActivityReport(
        days=days,
        rows=tuple(row for row in rows if days[0] <= row.day <= days[-1]),
        gap_days=frozenset(day for gap in gaps for day in days if day in gap),
        is_settling=(now - SETTLING_TIME).date() == days[-1],
        observed_at=now,
    )


def format_day(day: date) -> str:
    """Format a recent day, such as ``7 Jun``."""
    return f"{day.day} {day:%b}"


def format_cents(amount: float) -> str:
    """Format US dollars for a column of figures: always with cents, so that the points line up."""
    return "<$0.01" if 0 < amount < 0.005 else f"${amount:,.2f}"
