"""Parses the response to ``GET /activity``.

One malformed row invalidates the response, because skipping the row would understate a total.
"""

from datetime import datetime
from math import inf
from typing import Any

from rotator.adapters.openrouter.errors import RequestResult
from rotator.core.spending.activity import ActivityCounts, ActivityRow
from rotator.core.spending.usage import SpendAmount
from rotator.network.sanitize import sanitize_message

MAX_ACTIVITY_BYTES = 8 * 1024 * 1024
"""The route has no paging. This is enough for about 800 pairs of model and provider on every day."""

_MAX_AMOUNT = 1e12


def parse_activity(result: RequestResult) -> tuple[ActivityRow, ...] | None:
    """Return the rows of a successful response, or None if it failed or is malformed."""
    rows = (result.success_body or {}).get("data")
    if not isinstance(rows, list):
        return None
    try:
        return tuple(map(_parse_row, rows))
    except KeyError, TypeError, ValueError:
        return None


def _parse_row(row: Any) -> ActivityRow:
    if not isinstance(row["model"], str):
        raise TypeError
    return ActivityRow(
        # The documented form is "2026-06-07", but live responses have "2026-06-07 00:00:00".
        day=datetime.fromisoformat(row["date"]).date(),
        model=sanitize_message(row["model"]) or "(unknown)",
        spent=SpendAmount(_parse_amount(row["usage"]), _parse_amount(row["byok_usage_inference"])),
        counts=ActivityCounts(*(_parse_count(row.get(name)) for name in ActivityCounts._fields)),
    )


def _parse_count(value: Any) -> int | None:
    """Return None for an unusable count, because the amounts are valid without it."""
    return int(value) if type(value) in (int, float) and 0 <= value < inf else None


def _parse_amount(value: Any) -> float:
    """Return a finite amount. The API reference sets no minimum, so a refund may be negative."""
    if isinstance(value, bool) or not abs(value) < _MAX_AMOUNT:
        raise ValueError
    return float(value)
