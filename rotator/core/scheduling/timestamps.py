"""Validation of timestamps from external sources.

A stored document or an OpenRouter response can contain any year from 1 to 9999. Adding a delay or a
time zone offset near either end would overflow, and that exception would abort the whole command
instead of failing one target.
"""

from datetime import UTC, datetime

MIN_TIMESTAMP = datetime(1970, 1, 1, tzinfo=UTC)
MAX_TIMESTAMP = datetime(2500, 1, 1, tzinfo=UTC)
"""Far enough from `datetime.max` to add any durations that the configuration accepts."""


def is_plausible_timestamp(at: datetime) -> bool:
    """Return whether a timezone-aware time is in the years 1970 to 2499."""
    return MIN_TIMESTAMP <= at < MAX_TIMESTAMP


def parse_timestamp(text: str) -> datetime:
    """Parse an ISO 8601 timestamp from a stored document.

    Raises:
        ValueError: the text is malformed, has no time zone, or is outside the plausible range.
        TypeError: the value is not a string.
    """
    at = datetime.fromisoformat(text)
    if at.tzinfo is None or not is_plausible_timestamp(at):
        raise ValueError(text)
    return at


def format_whole_seconds(at: datetime) -> str:
    """Format a time for the log and the audit trail, such as ``2027-01-08T10:00:00Z``."""
    return f"{at.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
