"""Which instants from outside are believed.

A document in Vault or an answer of OpenRouter can name any of the years 1 to 9999. A
wait added to the last of them, or the offset of a time zone taken from the first, is
no instant at all, and would end a whole command instead of one target.
"""

from __future__ import annotations

from datetime import UTC, datetime

MIN_TIMESTAMP = datetime(1970, 1, 1, tzinfo=UTC)
MAX_TIMESTAMP = datetime(2500, 1, 1, tzinfo=UTC)
"""Far enough from the last instant for every sum of durations that the configuration accepts."""


def is_plausible_timestamp(at: datetime) -> bool:
    """Tell whether an aware instant lies in the years from 1970 to 2499."""
    return MIN_TIMESTAMP <= at < MAX_TIMESTAMP


def parse_timestamp(text: str) -> datetime:
    """Return the instant in a document; raises ValueError or TypeError unless it is believable."""
    at = datetime.fromisoformat(text)
    if at.tzinfo is None or not is_plausible_timestamp(at):
        raise ValueError(text)
    return at
