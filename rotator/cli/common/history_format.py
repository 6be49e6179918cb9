"""What happened, as people read it."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from rotator.cli.common.json_output import attributes_to_json
from rotator.core.ledger.history import HistoryEntry


def format_entry_time(at: datetime, now: datetime) -> str:
    """Return a time in this machine's zone, such as ``12 Dec 03:05``, with its year if that is another."""
    at = at.astimezone()
    year = f" {at.year}" if at.year != now.astimezone().year else ""
    return f"{at.day:>2} {at:%b}{year} {at:%H:%M}"


def format_entry(entry: HistoryEntry, now: datetime, *, with_target: bool = False) -> str:
    """Return an entry in one line, with its target if there may be several."""
    about = f"{entry.target}: " if with_target and entry.target else ""
    told = f"{format_entry_time(entry.at, now)}  {about}{entry.sentence}"
    if entry.last_used_at is not None:
        told += f", last used {format_entry_time(entry.last_used_at, now).strip()}"
    if entry.times > 1:
        until = (
            f", until {format_entry_time(entry.until, now).strip()}"
            if entry.until is not None
            else ""
        )
        told += f" ({entry.times} times{until})"
    return told


def entry_to_json(entry: HistoryEntry) -> Any:
    """Return what ``--json`` has.

    Fields of history:
        what: {HistoryEntryKind}
        times, until: how often it happened, and when it last did
    """
    told = ("at", "target", "what", "sentence", "key", "old_key", "reason", "by")
    return attributes_to_json(entry, *told, "times", "until", "last_used_at")
