"""Turns lines of the audit trail into few sentences: one for each change, and who asked for it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from rotator.core.formatting import format_limit
from rotator.core.ledger.edits import AcquireClaim, PromoteKey, RecordSecretDrift
from rotator.core.ledger.history import (
    HistoryEntry,
    HistoryEntryKind,
    find_key_replaced_near,
    format_replacement,
    format_short_hash,
    list_old_keys,
)
from rotator.core.ledger.model import Ledger
from rotator.core.reasons import EMERGENCY_REASONS, SCHEDULED_REASONS, Reason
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

AuditRecord = Mapping[str, Any]

_KIND_BY_STEP = {
    "publish": HistoryEntryKind.SERVED,
    PromoteKey.audit_name: HistoryEntryKind.SERVED,
    "disable": HistoryEntryKind.DISABLED,
    "enable": HistoryEntryKind.ENABLED,
    "delete": HistoryEntryKind.DELETED,
    "withdraw": HistoryEntryKind.WITHDRAWN,
    "limit": HistoryEntryKind.LIMIT,
}
"""What a step of a change means, by the end of its ``op``. The last one that succeeds tells, but a key
that is served tells most."""

_EXTERNAL_CHANGES = {
    Reason.PUT_BACK: (HistoryEntryKind.PUT_BACK, "an older key was written back into the secret"),
    Reason.SUPERSEDED: (
        HistoryEntryKind.CHANGED,
        "took over a key that was written into the secret",
    ),
    Reason.WITHDRAWN: (HistoryEntryKind.WITHDRAWN, "the key was removed from the secret"),
}
"""What others wrote. A value that is no key at all is shown as something that needs attention."""

_ROUTINE_REASONS = {
    Reason.DRAINED,
    Reason.QUARANTINE_OVER,
    Reason.DISABLED_BY_US,
    Reason.LIMIT_DIFFERS,
}
"""Reasons that nobody has to be told."""

_COMMAND_DESCRIPTIONS = {
    "rotate": "asked for a new key",
    "rollback": "asked for an older key",
    "hold": "put it on hold",
    "release": "released it",
    "retire": "retired old keys",
    "adopt": "asked to take its key over",
    "member": "changed its settings",
}

_FAILURE_DESCRIPTIONS = {
    "disable": "an old key could not be disabled",
    "enable": "a key could not be enabled",
    "delete": "an old key could not be deleted",
    "limit": "the limit could not be changed",
    "withdraw": "the key could not be removed from the secret",
    AcquireClaim.audit_name: "a change could not begin",
    "published": "a hook failed",
    "before_disable": "a hook failed",
}
"""What a failed step prevents, if that is not a new key."""

_CONFLICT_MESSAGES = ("check-and-set", "another writer")
_SUCCESS_RESULTS = {Result.DONE, Result.FOUND}
_PROCESS_EVENT_VERBS = {ProcessStart.name: "started", ProcessStop.name: "stopped"}
_STANDALONE_EVENTS = {
    OperatorCommand.name,
    TargetAttention.name,
    TargetSpending.name,
    TargetByokSpending.name,
    AccountCredit.name,
}


REPORTED_LEDGER_CHANGES = (PromoteKey.audit_name, RecordSecretDrift.audit_name)
"""Successful changes of ledgers that tell something."""


def build_history_entries(records: Iterable[AuditRecord]) -> list[HistoryEntry]:
    """Return what lines of the trail say, the oldest first. Lines of newer versions are passed over.

    `joined` makes the sentences of it.
    """
    changes: dict[str, _OperationSummary] = {}
    found: list[HistoryEntry] = []
    daemons: set[str] = set()
    for record in records:
        if record.get("phase") != Phase.OUTCOME:
            continue
        if record["event"] in _PROCESS_EVENT_VERBS:
            holder, did = _get_text_field(record, "holder"), _PROCESS_EVENT_VERBS[record["event"]]
            if record.get("mode") == "run" or holder in daemons:
                daemons.add(holder)
                at = datetime.fromisoformat(record["ts"])
                found.append(
                    HistoryEntry(
                        at=at, what=HistoryEntryKind.DAEMON, sentence=f"`rotator run` {did}"
                    )
                )
            continue
        if record["event"] in _STANDALONE_EVENTS:
            found += [each] if (each := _build_standalone_entry(record)) is not None else []
            continue
        op, _, step = _get_text_field(record, "op").partition("/")
        at = datetime.fromisoformat(record["ts"])
        change = changes.setdefault(
            op, _OperationSummary(at, _get_text_field(record, "target") or None)
        )
        change.add_outcome(record, step, at)
    found += [each for change in changes.values() if (each := change.to_entry()) is not None]
    found.sort(key=lambda each: each.at)
    return found


@dataclass(slots=True)
class _OperationSummary:
    """All lines whose ``op`` begins alike."""

    at: datetime
    target: str | None
    kind: HistoryEntryKind | None = None
    key: str | None = None
    reason: str = ""
    sentence: str = ""
    failure_message: str = ""
    interrupted: bool = False

    def add_outcome(self, record: AuditRecord, step: str, at: datetime) -> None:
        """Learn from one outcome."""
        reason, result = _get_text_field(record, "reason"), record.get("result")
        if reason != Reason.CLAIM_EXPIRED:
            self.reason = self.reason or reason
        if result in _SUCCESS_RESULTS:
            if step == RecordSecretDrift.audit_name and reason in _EXTERNAL_CHANGES:
                self.kind, self.sentence = _EXTERNAL_CHANGES[Reason(reason)]
            elif step in _KIND_BY_STEP and self.kind is not HistoryEntryKind.SERVED:
                self.kind, self.at = _KIND_BY_STEP[step], at
                if record["event"] == KeyLimitSet.name:
                    self.sentence = f"limit changed to {_format_event_limit(record)}"
                elif self.kind is HistoryEntryKind.WITHDRAWN:
                    self.sentence = "the key was removed from the secret"
            if step in _KIND_BY_STEP:
                self.key = _get_text_field(record, "key_hash") or self.key
        elif record["event"] == StepSettled.name:
            self.interrupted |= step == "publish"
        elif not _is_expected_failure(record, step):
            cause = _get_text_field(record, "error") or "the answer was lost"
            self.failure_message, self.at = f"{self._describe_failed_step(step)}: {cause}", at

    def _describe_failed_step(self, step: str) -> str:
        if self.reason == Reason.ROLLED_BACK:
            return "the older key could not be put back"
        if self.reason == Reason.UNGUARDED:
            return "the key could not be attached"
        return _FAILURE_DESCRIPTIONS.get(step, "the key could not be replaced")

    def to_entry(self) -> HistoryEntry | None:
        """Return what came of it. The sentence of a new key follows later."""
        what, sentence = self.kind, self.sentence
        if what is None and (self.failure_message or self.interrupted):
            what = HistoryEntryKind.FAILED
            sentence = (
                self.failure_message
                or f"{self._describe_failed_step('')}: the process died or hung"
            )
        if what is None:
            return None
        return HistoryEntry(
            at=self.at,
            target=self.target,
            what=what,
            sentence=sentence,
            key=self.key,
            reason=self.reason or None,
        )


def _is_expected_failure(record: AuditRecord, step: str) -> bool:
    """Tell whether a failed step is no news: another process was first, or rotator itself held it back."""
    error = _get_text_field(record, "error")
    if record["event"] == LedgerChange.name:
        return step != AcquireClaim.audit_name or any(each in error for each in _CONFLICT_MESSAGES)
    return error.partition(":")[0] in set(Reason)


def _build_standalone_entry(record: AuditRecord) -> HistoryEntry | None:
    """Return an event that tells all by itself."""
    name, by = record["event"], _get_text_field(record, "by")
    what, sentence, detail = HistoryEntryKind.ATTENTION, "", _get_text_field(record, "detail")
    if name == OperatorCommand.name:
        what, command = HistoryEntryKind.COMMAND, _get_text_field(record, "command")
        did = _COMMAND_DESCRIPTIONS.get(command, f"typed `rotator {command}`")
        sentence = f"{by} {did}: {detail}" if detail else f"{by} {did}"
    elif name == TargetAttention.name:
        sentence = _describe_reason(_get_text_field(record, "reason")) or detail
    elif name == TargetSpending.name:
        what = HistoryEntryKind.SPENDING
        sentence = f"has spent {record.get('share')} % of its limit, {_format_event_limit(record)}"
    elif name == TargetByokSpending.name:
        what = HistoryEntryKind.SPENDING
        sentence = f"has exceeded its limit of {_format_event_limit(record)} through BYOK, which the limit does not count"
    else:
        ended = not isinstance(left := record.get("credit"), int | float) or left <= 0
        sentence = f"the account's credit {'has ended' if ended else 'ends soon'}"
    return HistoryEntry(
        at=datetime.fromisoformat(record["ts"]),
        target=_get_text_field(record, "target") or None,
        what=what,
        sentence=sentence,
        key=_get_text_field(record, "key_hash") or None,
        reason=_get_text_field(record, "reason") or None,
        by=by or None,
    )


def merge_related_entries(
    found: Iterable[HistoryEntry], ledgers: Mapping[str, Ledger]
) -> list[HistoryEntry]:
    """Join what belongs together: who asked for a key, which key it replaced, what failed again.

    Args:
        found: what `tell` returned.
        ledgers: by target, to name keys that the lines do not name, and when they were last used.
    """
    told: dict[int, HistoryEntry] = {}
    served: dict[str | None, str | None] = {}
    asked: dict[str | None, list[int]] = {}
    again: dict[tuple[str | None, str], int] = {}
    emptied: set[str | None] = set()
    for number, entry in enumerate(found):
        target, ledger = entry.target, ledgers.get(entry.target or "")
        if entry.what is HistoryEntryKind.SERVED:
            by = None
            if entry.reason not in SCHEDULED_REASONS:
                for each in asked.pop(target, ()):
                    by = told.pop(each).by
            old = served.get(target) or (
                find_key_replaced_near(ledger, entry.at) if ledger else None
            )
            entry = replace(entry, by=by, old_key=old if old != entry.key else None)  # noqa: PLW2901
            entry = replace(entry, sentence=_describe_new_key(entry))  # noqa: PLW2901
            served[target] = entry.key
            emptied -= {target}
            again = {place: each for place, each in again.items() if place[0] != target}
        elif entry.what in (
            HistoryEntryKind.PUT_BACK,
            HistoryEntryKind.CHANGED,
            HistoryEntryKind.WITHDRAWN,
        ):
            served.pop(target, None)
            if entry.reason == Reason.WITHDRAWN and target in emptied:
                continue  # rotator sees what it did itself
            emptied = (
                emptied | {target}
                if entry.what is HistoryEntryKind.WITHDRAWN
                else emptied - {target}
            )
        elif entry.what in (
            HistoryEntryKind.DISABLED,
            HistoryEntryKind.ENABLED,
            HistoryEntryKind.DELETED,
        ):
            entry = _annotate_old_key_entry(entry, ledger)  # noqa: PLW2901
        elif entry.what is HistoryEntryKind.COMMAND and entry.sentence.startswith(
            f"{entry.by} asked for"
        ):
            asked.setdefault(target, []).append(number)
        elif entry.what in (HistoryEntryKind.FAILED, HistoryEntryKind.ATTENTION):
            first = again.setdefault((target, entry.sentence.partition(":")[0]), number)
            if first != number:
                before = told[first]
                more = {"times": before.times + 1, "until": entry.at, "sentence": entry.sentence}
                told[first] = replace(before, **more)  # type: ignore[arg-type]
                continue
        told[number] = entry
    return list(told.values())


def _describe_new_key(entry: HistoryEntry) -> str:
    keys, by = format_replacement(entry.old_key, entry.key), f" for {entry.by}" if entry.by else ""
    if entry.reason == Reason.FIRST_KEY:
        return f"first key: {format_short_hash(entry.key)}"
    if entry.reason in SCHEDULED_REASONS:
        return f"replaced on schedule: {keys}"
    if entry.reason == Reason.ROLLED_BACK:
        return f"older key put back{by}: {keys}"
    if entry.reason in EMERGENCY_REASONS:
        return f"replaced{by} after a leak: {keys}"
    if entry.reason == Reason.REQUESTED:
        return f"replaced{by or ' on request'}: {keys}"
    return f"replaced{by}: {keys}. {_describe_reason(entry.reason)}".rstrip(". ")


def _annotate_old_key_entry(entry: HistoryEntry, ledger: Ledger | None) -> HistoryEntry:
    known = {each.hash: each for each in list_old_keys(ledger)} if ledger is not None else {}
    old = known.get(entry.key or "")
    why = "" if entry.reason in _ROUTINE_REASONS else f". {_describe_reason(entry.reason)}"
    why = " after a leak" if entry.reason in EMERGENCY_REASONS else why
    sentence = f"key {format_short_hash(entry.key)} {entry.what}{why}".rstrip(". ")
    used = old.last_used_at if old is not None and entry.what is HistoryEntryKind.DISABLED else None
    return replace(entry, sentence=sentence, last_used_at=used)


def _describe_reason(reason: str | None) -> str:
    return Reason(reason).meaning if reason in set(Reason) else ""


def _format_event_limit(record: AuditRecord) -> str:
    amount, reset = record.get("limit"), _get_text_field(record, "limit_reset")
    return format_limit(amount, reset or None) if isinstance(amount, int | float) else "none"


def _get_text_field(record: AuditRecord, name: str) -> str:
    value = record.get(name)
    return value if isinstance(value, str) else ""
