"""Time windows of limits and budgets, and the API's time format."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Literal

Reset = Literal["daily", "weekly", "monthly"]
"""When a limit resets: at midnight UTC of each day, Monday, or first of a month."""


def render_time(moment: datetime | None) -> str | None:
    """Return a time as the documentation's sample answers show it."""
    return None if moment is None else moment.astimezone(UTC).isoformat(timespec="microseconds")


def window_start(reset: Reset | None, now: datetime) -> datetime:
    """Return when the current day, week or month began; without a reset, the beginning of time."""
    day = now.astimezone(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    match reset:
        case "daily":
            return day
        case "weekly":
            return day - timedelta(days=day.weekday())
        case "monthly":
            return day.replace(day=1)
    return datetime.min.replace(tzinfo=UTC)


def window_end(reset: Reset | None, now: datetime) -> datetime | None:
    """Return when the next day, week or month begins; without a reset there is none."""
    start = window_start(reset, now)
    match reset:
        case "daily":
            return start + timedelta(days=1)
        case "weekly":
            return start + timedelta(days=7)
        case "monthly":
            return (start + timedelta(days=31)).replace(day=1)
    return None
