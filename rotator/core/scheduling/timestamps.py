"""Validation of timestamps from external sources.

A stored document or an OpenRouter response can contain any year from 1 to 9999. Adding a delay or a
time zone offset near either end would overflow, and that exception would abort the whole command
instead of failing one target.
"""

from datetime import UTC, datetime
from typing import Any

MIN_TIMESTAMP = datetime(1970, 1, 1, tzinfo=UTC)
MAX_TIMESTAMP = datetime(2500, 1, 1, tzinfo=UTC)
"""Far enough from `datetime.max` to add any durations that the configuration accepts."""


def is_plausible_timestamp(at: datetime) -> bool:
    """Return whether a timezone-aware time is in the years 1970 to 2499."""
    return MIN_TIMESTAMP <= at < MAX_TIMESTAMP


def parse_timestamp(text: str, *, assume_utc: bool = False, any_year: bool = False) -> datetime:
    """Parse an ISO 8601 timestamp. The defaults suit a stored document.

    Raises:
        ValueError: the text is malformed, has no time zone, or is outside the plausible range.
        TypeError: the value is not a string.
    """
    at = datetime.fromisoformat(text)
    if assume_utc and at.tzinfo is None:
        at = at.replace(tzinfo=UTC)
    if at.tzinfo is None or not (any_year or is_plausible_timestamp(at)):
        raise ValueError(text)
    return at


def parse_api_timestamp(value: Any, *, assume_utc: bool = False) -> datetime | None:
    """Return a JSON value of a response as a time in UTC, in any year, or None if it is not one."""
    try:
        return parse_timestamp(value, assume_utc=assume_utc, any_year=True).astimezone(UTC)
    except TypeError, ValueError, OverflowError:
        return None


def format_whole_seconds(at: datetime) -> str:
    """Format a time for the log and the audit trail, such as ``2027-01-08T10:00:00Z``."""
    return f"{at.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
