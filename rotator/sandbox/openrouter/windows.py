"""Time windows of limits and budgets, and the API's time format."""

from datetime import UTC, datetime, timedelta
from typing import Literal

Reset = Literal["daily", "weekly", "monthly"]
"""When a limit resets: at midnight UTC every day, on Mondays, or on the first of the month."""


def render_time(at: datetime | None) -> str | None:
    """Return a time as UTC text like that in OpenRouter's documentation, or None for None."""
    return None if at is None else at.astimezone(UTC).isoformat(timespec="microseconds")


def window_start(reset: Reset | None, now: datetime) -> datetime:
    """Return the start of the current day, week or month, or the earliest time for no reset."""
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
    """Return the start of the next day, week or month, or None for no reset."""
    start = window_start(reset, now)
    match reset:
        case "daily":
            return start + timedelta(days=1)
        case "weekly":
            return start + timedelta(days=7)
        case "monthly":
            return (start + timedelta(days=31)).replace(day=1)
    return None
