"""Parses the dates in HTTP headers, such as ``Date`` and ``Retry-After``."""

from datetime import UTC, datetime
from email.utils import parsedate_to_datetime


def parse_http_date(text: str | None) -> datetime | None:
    """Parse the date in an HTTP header as UTC. Return None if it is missing or malformed."""
    try:
        parsed = parsedate_to_datetime(text or "")
        return parsed.replace(tzinfo=parsed.tzinfo or UTC).astimezone(UTC)
    except ValueError, TypeError, IndexError, OverflowError:
        return None
