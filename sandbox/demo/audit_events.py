"""What happened, according to the audit trail: moments to show, and counts."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

DAEMON = "daemon"
"""The target of a moment that concerns the whole process."""

SHORT = 8
"""Digits of a hash that are shown."""

_EVENTS = {
    "key.create": "born",
    "secret.publish": "served",
    "key.disable": "disabled",
    "key.enable": "enabled",
    "key.delete": "deleted",
    "secret.fence": "fenced",
    "process.start": "started",
    "process.stop": "stopped",
    "target.attention": "attention",
}
_LEDGER_CHANGES = {"create": "adopted", "take_over": "taken over"}
_REASONS = {
    "never_served": "orphan",
    "claim_expired": "claim expired",
    "deadline": "drain deadline",
    "disabled_by_us": "it is served",
}


@dataclass(frozen=True, slots=True)
class Moment:
    """Something that happened to a target, in a word or two."""

    at: datetime
    target: str
    what: str
    key: str = ""
    note: str = ""


class Trail:
    """Follows an audit file while it is written."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._rest = b""
        self.rotations = 0
        self.born: set[str] = set()
        """Hashes of the keys that rotator knows it has made."""
        self.deleted: defaultdict[str, set[str]] = defaultdict(set)
        """The hashes of deleted keys, by target."""

    def read(self) -> list[Moment]:
        """Return what was written since the last call."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            fresh = file.read()
        self._offset += len(fresh)
        *lines, self._rest = (self._rest + fresh).split(b"\n")
        moments = []
        for line in lines:
            try:
                record = json.loads(line)
            except ValueError:  # the daemon was killed in the middle of this line
                continue
            self._count(record)
            if moment := _moment(record):
                moments.append(moment)
        return moments

    def _count(self, record: dict[str, Any]) -> None:
        if record.get("result") != "done":
            return
        match record["event"]:
            case "key.create":
                self.born.add(record["key_hash"])
            case "key.delete":
                self.deleted[record["target"]].add(record["key_hash"])
            case "ledger.change":
                self.rotations += record["change"] == "promote"


def _moment(record: dict[str, Any]) -> Moment | None:
    """Return what the demo shows of one line of the trail."""
    event, reason = record["event"], record.get("reason")
    at = datetime.fromisoformat(record["ts"])
    target = record.get("target") or DAEMON
    key = (record.get("key_hash") or "")[:SHORT]
    if record["phase"] == "intent":
        drained = event == "key.disable" and reason == "drained"
        return Moment(at, target, "drained", key, "proven quiet") if drained else None
    if event == "step.settled" and record["op"].endswith("/mint"):
        if record["result"] == "found":
            return Moment(at, target, "found", key, "its plaintext is lost")
        return Moment(at, target, "not found", key, "nothing was made")
    what = _LEDGER_CHANGES.get(record["change"]) if event == "ledger.change" else _EVENTS.get(event)
    if what is None:
        return None
    if record["result"] != "done":
        return Moment(at, target, f"{event} {record['result']}", key, record.get("error") or "")
    return Moment(at, target, what, key, record.get("detail") or _REASONS.get(reason or "", ""))
