"""Turns lines of the audit trail into few sentences: one for each change, and who asked for it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from rotator.core.formatting import limited
from rotator.core.ledger.edits import FollowValue, Promote, TakeClaim
from rotator.core.ledger.history import Entry, What, named, old_keys, replaced, replaced_at
from rotator.core.ledger.model import Ledger
from rotator.core.reasons import EMERGENCIES, FOR_ITS_AGE, Reason
from rotator.events import (
    AccountCredit,
    KeyLimitSet,
    LedgerChange,
    OperatorCommand,
    Phase,
    ProcessStart,
    ProcessStop,
    Result,
    StepSettled,
    TargetAttention,
    TargetByokSpending,
    TargetSpending,
)

Record = Mapping[str, Any]

_STEPS = {
    "publish": What.SERVED,
    Promote.change: What.SERVED,
    "disable": What.DISABLED,
    "enable": What.ENABLED,
    "delete": What.DELETED,
    "withdraw": What.WITHDRAWN,
    "limit": What.LIMIT,
}
"""What a step of a change means, by the end of its ``op``. The last one that succeeds tells, but a key
that is served tells most."""

_SEEN = {
    Reason.PUT_BACK: (What.PUT_BACK, "an older key was written back into the secret"),
    Reason.SUPERSEDED: (What.CHANGED, "took over a key that was written into the secret"),
    Reason.WITHDRAWN: (What.WITHDRAWN, "the key was removed from the secret"),
}
"""What others wrote. A value that is no key at all is shown as something that needs attention."""

_AS_USUAL = {Reason.DRAINED, Reason.QUARANTINE_OVER, Reason.DISABLED_BY_US, Reason.LIMIT_DIFFERS}
"""Reasons that nobody has to be told."""

_COMMANDS = {
    "rotate": "asked for a new key",
    "rollback": "asked for an older key",
    "hold": "put it on hold",
    "release": "released it",
    "retire": "retired old keys",
    "adopt": "asked to take its key over",
    "member": "changed its settings",
}

_FAILED = {
    "disable": "an old key could not be disabled",
    "enable": "a key could not be enabled",
    "delete": "an old key could not be deleted",
    "limit": "the limit could not be changed",
    "withdraw": "the key could not be removed from the secret",
    TakeClaim.change: "a change could not begin",
    "published": "a hook failed",
    "before_disable": "a hook failed",
}
"""What a failed step prevents, if that is not a new key."""

_LOST_RACE = ("check-and-set", "another writer")
_SUCCESS = {Result.DONE, Result.FOUND}
_PROCESS = {ProcessStart.name: "started", ProcessStop.name: "stopped"}
_TOLD = {
    OperatorCommand.name,
    TargetAttention.name,
    TargetSpending.name,
    TargetByokSpending.name,
    AccountCredit.name,
}


LEDGER_CHANGES = (Promote.change, FollowValue.change)
"""Successful changes of ledgers that tell something."""


def tell(records: Iterable[Record]) -> list[Entry]:
    """Return what lines of the trail say, the oldest first. Lines of newer versions are passed over.

    `joined` makes the sentences of it.
    """
    changes: dict[str, _Change] = {}
    found: list[Entry] = []
    daemons: set[str] = set()
    for record in records:
        if record.get("phase") != Phase.OUTCOME:
            continue
        if record["event"] in _PROCESS:
            holder, did = _text(record, "holder"), _PROCESS[record["event"]]
            if record.get("mode") == "run" or holder in daemons:
                daemons.add(holder)
                at = datetime.fromisoformat(record["ts"])
                found.append(Entry(at=at, what=What.DAEMON, sentence=f"`rotator run` {did}"))
            continue
        if record["event"] in _TOLD:
            found += [each] if (each := _told(record)) is not None else []
            continue
        op, _, step = _text(record, "op").partition("/")
        at = datetime.fromisoformat(record["ts"])
        change = changes.setdefault(op, _Change(at, _text(record, "target") or None))
        change.take(record, step, at)
    found += [each for change in changes.values() if (each := change.told()) is not None]
    found.sort(key=lambda each: each.at)
    return found


@dataclass(slots=True)
class _Change:
    """All lines whose ``op`` begins alike."""

    at: datetime
    target: str | None
    what: What | None = None
    key: str | None = None
    reason: str = ""
    sentence: str = ""
    failed: str = ""
    interrupted: bool = False

    def take(self, record: Record, step: str, at: datetime) -> None:
        """Learn from one outcome."""
        reason, result = _text(record, "reason"), record.get("result")
        if reason != Reason.CLAIM_EXPIRED:
            self.reason = self.reason or reason
        if result in _SUCCESS:
            if step == FollowValue.change and reason in _SEEN:
                self.what, self.sentence = _SEEN[Reason(reason)]
            elif step in _STEPS and self.what is not What.SERVED:
                self.what, self.at = _STEPS[step], at
                if record["event"] == KeyLimitSet.name:
                    self.sentence = f"limit changed to {_limit(record)}"
                elif self.what is What.WITHDRAWN:
                    self.sentence = "the key was removed from the secret"
            if step in _STEPS:
                self.key = _text(record, "key_hash") or self.key
        elif record["event"] == StepSettled.name:
            self.interrupted |= step == "publish"
        elif not _is_ordinary(record, step):
            cause = _text(record, "error") or "the answer was lost"
            self.failed, self.at = f"{self._prevented(step)}: {cause}", at

    def _prevented(self, step: str) -> str:
        if self.reason == Reason.ROLLED_BACK:
            return "the older key could not be put back"
        if self.reason == Reason.UNGUARDED:
            return "the key could not be attached"
        return _FAILED.get(step, "the key could not be replaced")

    def told(self) -> Entry | None:
        """Return what came of it. The sentence of a new key follows later."""
        what, sentence = self.what, self.sentence
        if what is None and (self.failed or self.interrupted):
            what = What.FAILED
            sentence = self.failed or f"{self._prevented('')}: the process died or hung"
        if what is None:
            return None
        return Entry(
            at=self.at,
            target=self.target,
            what=what,
            sentence=sentence,
            key=self.key,
            reason=self.reason or None,
        )


def _is_ordinary(record: Record, step: str) -> bool:
    """Tell whether a failed step is no news: another process was first, or rotator itself held it back."""
    error = _text(record, "error")
    if record["event"] == LedgerChange.name:
        return step != TakeClaim.change or any(each in error for each in _LOST_RACE)
    return error.partition(":")[0] in set(Reason)


def _told(record: Record) -> Entry | None:
    """Return an event that tells all by itself."""
    name, by = record["event"], _text(record, "by")
    what, sentence, detail = What.ATTENTION, "", _text(record, "detail")
    if name == OperatorCommand.name:
        what, command = What.COMMAND, _text(record, "command")
        did = _COMMANDS.get(command, f"typed `rotator {command}`")
        sentence = f"{by} {did}: {detail}" if detail else f"{by} {did}"
    elif name == TargetAttention.name:
        sentence = _meaning(_text(record, "reason")) or detail
    elif name == TargetSpending.name:
        what = What.SPENDING
        sentence = f"has spent {record.get('share')} % of its limit, {_limit(record)}"
    elif name == TargetByokSpending.name:
        what = What.SPENDING
        sentence = f"has exceeded its limit of {_limit(record)} through BYOK, which the limit does not count"
    else:
        ended = not isinstance(left := record.get("credit"), int | float) or left <= 0
        sentence = f"the account's credit {'has ended' if ended else 'ends soon'}"
    return Entry(
        at=datetime.fromisoformat(record["ts"]),
        target=_text(record, "target") or None,
        what=what,
        sentence=sentence,
        key=_text(record, "key_hash") or None,
        reason=_text(record, "reason") or None,
        by=by or None,
    )


def joined(found: Iterable[Entry], ledgers: Mapping[str, Ledger]) -> list[Entry]:
    """Join what belongs together: who asked for a key, which key it replaced, what failed again.

    Args:
        found: what `tell` returned.
        ledgers: by target, to name keys that the lines do not name, and when they were last used.
    """
    told: dict[int, Entry] = {}
    served: dict[str | None, str | None] = {}
    asked: dict[str | None, list[int]] = {}
    again: dict[tuple[str | None, str], int] = {}
    emptied: set[str | None] = set()
    for number, entry in enumerate(found):
        target, ledger = entry.target, ledgers.get(entry.target or "")
        if entry.what is What.SERVED:
            by = None
            if entry.reason not in FOR_ITS_AGE:
                for each in asked.pop(target, ()):
                    by = told.pop(each).by
            old = served.get(target) or (replaced_at(ledger, entry.at) if ledger else None)
            entry = replace(entry, by=by, old_key=old if old != entry.key else None)  # noqa: PLW2901
            entry = replace(entry, sentence=_of_new_key(entry))  # noqa: PLW2901
            served[target] = entry.key
            emptied -= {target}
            again = {place: each for place, each in again.items() if place[0] != target}
        elif entry.what in (What.PUT_BACK, What.CHANGED, What.WITHDRAWN):
            served.pop(target, None)
            if entry.reason == Reason.WITHDRAWN and target in emptied:
                continue  # rotator sees what it did itself
            emptied = emptied | {target} if entry.what is What.WITHDRAWN else emptied - {target}
        elif entry.what in (What.DISABLED, What.ENABLED, What.DELETED):
            entry = _of_old_key(entry, ledger)  # noqa: PLW2901
        elif entry.what is What.COMMAND and entry.sentence.startswith(f"{entry.by} asked for"):
            asked.setdefault(target, []).append(number)
        elif entry.what in (What.FAILED, What.ATTENTION):
            first = again.setdefault((target, entry.sentence.partition(":")[0]), number)
            if first != number:
                before = told[first]
                more = {"times": before.times + 1, "until": entry.at, "sentence": entry.sentence}
                told[first] = replace(before, **more)  # type: ignore[arg-type]
                continue
        told[number] = entry
    return list(told.values())


def _of_new_key(entry: Entry) -> str:
    keys, by = replaced(entry.old_key, entry.key), f" for {entry.by}" if entry.by else ""
    if entry.reason == Reason.FIRST_KEY:
        return f"first key: {named(entry.key)}"
    if entry.reason in FOR_ITS_AGE:
        return f"replaced on schedule: {keys}"
    if entry.reason == Reason.ROLLED_BACK:
        return f"older key put back{by}: {keys}"
    if entry.reason in EMERGENCIES:
        return f"replaced{by} after a leak: {keys}"
    if entry.reason == Reason.REQUESTED:
        return f"replaced{by or ' on request'}: {keys}"
    return f"replaced{by}: {keys}. {_meaning(entry.reason)}".rstrip(". ")


def _of_old_key(entry: Entry, ledger: Ledger | None) -> Entry:
    known = {each.hash: each for each in old_keys(ledger)} if ledger is not None else {}
    old = known.get(entry.key or "")
    why = "" if entry.reason in _AS_USUAL else f". {_meaning(entry.reason)}"
    why = " after a leak" if entry.reason in EMERGENCIES else why
    sentence = f"key {named(entry.key)} {entry.what}{why}".rstrip(". ")
    used = old.last_used_at if old is not None and entry.what is What.DISABLED else None
    return replace(entry, sentence=sentence, last_used_at=used)


def _meaning(reason: str | None) -> str:
    return Reason(reason).meaning if reason in set(Reason) else ""


def _limit(record: Record) -> str:
    amount, reset = record.get("limit"), _text(record, "limit_reset")
    return limited(amount, reset or None) if isinstance(amount, int | float) else "none"


def _text(record: Record, name: str) -> str:
    value = record.get(name)
    return value if isinstance(value, str) else ""
