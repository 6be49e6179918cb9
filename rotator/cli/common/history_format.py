"""Text and JSON formats of history entries, for ``history`` and ``status NAME``."""

from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from rotator.cli.common.json_output import attributes_to_json
from rotator.core.ledger.history import HistoryEntry


def format_entry_time(at: datetime, now: datetime, zone: ZoneInfo | None = None) -> str:
    """Format a time as in ``12 Dec 03:05``, by default in the local zone. Another year is named."""
    at = at.astimezone(zone)
    year = f" {at.year}" if at.year != now.astimezone(zone).year else ""
    return f"{at.day:>2} {at:%b}{year} {at:%H:%M}"


def format_entry(
    entry: HistoryEntry, now: datetime, *, with_target: bool = False, zone: ZoneInfo | None = None
) -> str:
    """Format a history entry as one line: its time, optionally its target, and what happened."""
    target_prefix = f"{entry.target}: " if with_target and entry.target else ""
    zone_label = f" {zone}" if zone is not None else ""
    line = f"{format_entry_time(entry.at, now, zone)}{zone_label}  {target_prefix}{entry.sentence}"
    if entry.last_used_at is not None:
        line += f", last used {format_entry_time(entry.last_used_at, now, zone).strip()}"
    if entry.times > 1:
        until = ""
        if entry.until is not None:
            until = f", until {format_entry_time(entry.until, now, zone).strip()}"
        line += f" ({entry.times} times{until})"
    return line


def entry_to_json(entry: HistoryEntry) -> Any:
    """Return a history entry as ``history --json`` prints it.

    Fields of history:
        what: {HistoryEntryKind}
        times, until: how many times the event occurred, and when it last occurred
    """
    fields = ("at", "target", "what", "sentence", "key", "old_key", "reason", "by")
    return attributes_to_json(entry, *fields, "times", "until", "last_used_at")
