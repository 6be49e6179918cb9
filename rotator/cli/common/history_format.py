"""What happened, as people read it."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from rotator.cli.common.json_output import fields_of
from rotator.core.ledger.history import Entry


def when(at: datetime, now: datetime) -> str:
    """Return a time in this machine's zone, such as ``12 Dec 03:05``, with its year if that is another."""
    at = at.astimezone()
    year = f" {at.year}" if at.year != now.astimezone().year else ""
    return f"{at.day:>2} {at:%b}{year} {at:%H:%M}"


def line(entry: Entry, now: datetime, *, target: bool = False) -> str:
    """Return an entry in one line, with its target if there may be several."""
    about = f"{entry.target}: " if target and entry.target else ""
    told = f"{when(entry.at, now)}  {about}{entry.sentence}"
    if entry.last_used_at is not None:
        told += f", last used {when(entry.last_used_at, now).strip()}"
    if entry.times > 1:
        until = f", until {when(entry.until, now).strip()}" if entry.until is not None else ""
        told += f" ({entry.times} times{until})"
    return told


def entry_document(entry: Entry) -> Any:
    """Return what ``--json`` has.

    Fields of history:
        what: {What}
        times, until: how often it happened, and when it last did
    """
    told = ("at", "target", "what", "sentence", "key", "old_key", "reason", "by")
    return fields_of(entry, *told, "times", "until", "last_used_at")
