"""Text and JSON formats of history entries, for ``history`` and ``status NAME``."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from rotator.cli.common.json_output import attributes_to_json
from rotator.core.ledger.history import HistoryEntry


def format_entry_time(at: datetime, now: datetime) -> str:
    """Format a time in the local zone, as in ``12 Dec 03:05``. Another year is spelled out."""
    at = at.astimezone()
    year = f" {at.year}" if at.year != now.astimezone().year else ""
    return f"{at.day:>2} {at:%b}{year} {at:%H:%M}"


def format_entry(entry: HistoryEntry, now: datetime, *, with_target: bool = False) -> str:
    """Format a history entry as one line: its time, optionally its target, and what happened."""
    target_prefix = f"{entry.target}: " if with_target and entry.target else ""
    line = f"{format_entry_time(entry.at, now)}  {target_prefix}{entry.sentence}"
    if entry.last_used_at is not None:
        line += f", last used {format_entry_time(entry.last_used_at, now).strip()}"
    if entry.times > 1:
        until = ""
        if entry.until is not None:
            until = f", until {format_entry_time(entry.until, now).strip()}"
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
