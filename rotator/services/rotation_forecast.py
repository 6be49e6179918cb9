"""Forecasts the scheduled rotations of each day, and compares them with the daily write quota."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from rotator.config import Config
from rotator.core.scheduling.schedule import rotation_due_at
from rotator.core.target import Access, Target
from rotator.services.connection import Caller, open_runtime
from rotator.services.status_query import look_at_all

CHANGES = 3
"""A rotation creates a key, disables the old one, and deletes it."""

FOR_SCHEDULED = 0.9
"""The share of the day's changes that scheduled rotations may use."""


@dataclass(frozen=True, slots=True)
class RotationForecast:
    """The scheduled rotations within a horizon.

    Attributes:
        rotations_by_day: the number of rotations on each day that has any, in chronological order.
        days_over_quota: the days on which they need more writes than scheduled rotations may use.
    """

    rotations_by_day: Mapping[date, int]
    days_over_quota: tuple[date, ...]


def forecast_rotations(config: Config, horizon: timedelta, caller: Caller) -> RotationForecast:
    """Count the scheduled rotations from now until the end of the horizon. Changes nothing."""
    with open_runtime(config, "plan", caller) as runtime:
        context, _ = runtime.with_members(runtime.context(), caller.warn)
        status = look_at_all(context, config, config.targets)
        customers = runtime.groups.targets()
    now, end = status.now, status.now + horizon
    counts: Counter[date] = Counter()
    for row in status.rows:
        if row.seen.next_due is not None:
            counts.update(rotations(row.target, row.seen.next_due, now, end))
    for customer in customers:
        if customer.access is Access.ACTIVE:
            counts.update(rotations(customer, None, now, end))
    by_day = dict(sorted(counts.items()))
    max_writes = FOR_SCHEDULED * config.openrouter.writes_per_day
    over_quota = tuple(day for day, count in by_day.items() if count * CHANGES > max_writes)
    return RotationForecast(by_day, over_quota)


def rotations(
    target: Target, first: datetime | None, now: datetime, end: datetime
) -> Iterator[date]:
    """Yield the day of each scheduled rotation.

    Args:
        first: when the next one is due; None for a customer, whose time comes from its name.
        end: no later ones.
    """

    def after(due_from: datetime) -> datetime:
        due = rotation_due_at(
            target.policy,
            target.name,
            due_from,
            due_from=due_from,
            first_seen=None,
            adopt_over=timedelta(),
        )
        return due.at

    end = min(end, target.key.ends or end)
    at = max(first, now) if first is not None else after(now - target.policy.min_age)
    while at < end:
        yield at.date()
        at = after(at)
