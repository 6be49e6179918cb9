"""Follows the daemon's audit trail, and turns it into display events and counts for the demo."""

import json
from collections import Counter, defaultdict
from datetime import datetime
from pathlib import Path
from typing import Any

from rotator.structs import Frozen

DAEMON_TARGET = "daemon"
"""The target name that is shown for an event that concerns the whole process."""

SHORT_HASH_LENGTH = 8
"""The number of digits of a key hash that the demo shows."""

_EVENT_LABELS = {
    "key.create": "created",
    "secret.publish": "published",
    "key.disable": "disabled",
    "key.enable": "enabled",
    "key.delete": "deleted",
    "secret.fence": "rewritten",
    "process.start": "started",
    "process.stop": "stopped",
    "target.attention": "attention",
}
_LEDGER_CHANGE_LABELS = {"create": "adopted", "take_over": "resumed"}
_REASON_NOTES = {
    "never_served": "the orphaned key",
    "claim_expired": "the interrupted rotation",
    "deadline": "the drain deadline has passed",
    "disabled_by_us": "it is the served key",
}


class DemoEvent(Frozen):
    """One line of the demo's event list.

    Attributes:
        what: a label of one or two words, such as ``published``.
        key: the shortened hash of the key concerned, if any.
        note: a short explanation, if any.
    """

    at: datetime
    target: str
    what: str
    key: str = ""
    note: str = ""


class AuditFollower:
    """Reads an audit file incrementally while the daemon writes it, like ``tail -f``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._partial_line = b""
        self.starts = 0
        """The number of times that the daemon has started."""
        self.rotations: Counter[str] = Counter()
        """The number of completed rotations, by target."""
        self.created: set[str] = set()
        """The hashes of the keys whose creation rotator has recorded."""
        self.deleted: defaultdict[str, set[str]] = defaultdict(set)
        """The hashes of deleted keys, by target."""

    def read(self) -> list[DemoEvent]:
        """Read the lines added since the last call, update the counts, and return their events."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            new_bytes = file.read()
        self._offset += len(new_bytes)
        *lines, self._partial_line = (self._partial_line + new_bytes).split(b"\n")
        events = []
        for line in lines:
            try:
                record = json.loads(line)
            except ValueError:  # The daemon was killed while it was writing this line.
                continue
            self._count(record)
            if event := _to_demo_event(record):
                events.append(event)
        return events

    def _count(self, record: dict[str, Any]) -> None:
        """Add a successful audit record to the count or set for its event."""
        if record.get("result") != "done":
            return
        match record["event"]:
            case "process.start":
                self.starts += 1
            case "key.create":
                self.created.add(record["key_hash"])
            case "key.delete":
                self.deleted[record["target"]].add(record["key_hash"])
            case "ledger.change":
                self.rotations[record["target"]] += record["change"] == "promote"


def _to_demo_event(record: dict[str, Any]) -> DemoEvent | None:
    """Convert an audit record to a display event, or return None if the demo does not show it."""
    event, reason = record["event"], record.get("reason")
    at = datetime.fromisoformat(record["ts"])
    target = record.get("target") or DAEMON_TARGET
    key = (record.get("key_hash") or "")[:SHORT_HASH_LENGTH]
    if record["phase"] == "intent":
        drained = event == "key.disable" and reason == "drained"
        return DemoEvent(at, target, "unused", key) if drained else None
    label = (
        _LEDGER_CHANGE_LABELS.get(record["change"])
        if event == "ledger.change"
        else _EVENT_LABELS.get(event)
    )
    if label is None:
        return None
    if record["result"] != "done":
        return DemoEvent(at, target, f"{event} {record['result']}", key, record.get("error") or "")
    if event == "secret.fence":
        return DemoEvent(at, target, label, key, "blocks writes of the killed daemon")
    return DemoEvent(
        at, target, label, key, record.get("detail") or _REASON_NOTES.get(reason or "", "")
    )
