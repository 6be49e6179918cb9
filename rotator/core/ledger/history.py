"""What happened to a target, in few sentences, and what its ledger knows of that.

The audit trail says more (`rotator.adapters.audit.history`). But it lacks when a key was last used, and
which key a new one replaced if that came before the trail's first line.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum

from rotator.core.ledger.model import Ledger, RetiringKey

_CLOCK_TOLERANCE = timedelta(minutes=5)
"""How far the clocks of Vault and of the trail may differ."""


class HistoryEntryKind(StrEnum):
    """What kind of thing happened."""

    SERVED = "served"
    """a new key, or an older one again"""
    PUT_BACK = "put_back"
    """somebody wrote an older key into the secret"""
    CHANGED = "changed"
    """somebody wrote another key into the secret"""
    WITHDRAWN = "withdrawn"
    """the key was removed from the secret"""
    DISABLED = "disabled"
    ENABLED = "enabled"
    DELETED = "deleted"
    LIMIT = "limit"
    COMMAND = "command"
    FAILED = "failed"
    ATTENTION = "attention"
    SPENDING = "spending"
    KNOWN = "known"
    """rotator saw the target for the first time"""
    DAEMON = "daemon"
    """it started or stopped"""


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryEntry:
    """One thing that happened.

    Attributes:
        at: when.
        what: its kind.
        sentence: what to tell people, without any time.
        target: to which target, or None if it concerns the account.
        key: hash of the key that it is about, of a replacement the new one.
        old_key: hash of the key that was replaced.
        reason: its code, which a newer version may have written.
        by: who asked for it.
        times: how often it happened in a row.
        until: when it last did, if that was more than once.
        last_used_at: when an old key was last used, as far as is known.
    """

    at: datetime
    what: HistoryEntryKind
    sentence: str
    target: str | None = None
    key: str | None = None
    old_key: str | None = None
    reason: str | None = None
    by: str | None = None
    times: int = 1
    until: datetime | None = None
    last_used_at: datetime | None = None


def format_short_hash(key: str | None) -> str:
    """Return how a key's hash begins, which is enough to name it in a command."""
    return key[:12] if key else "a key"


def format_replacement(old: str | None, new: str | None) -> str:
    """Return two keys as the commands print them, or the new one alone."""
    return (
        f"{format_short_hash(old)} -> {format_short_hash(new)}" if old else format_short_hash(new)
    )


def list_old_keys(ledger: Ledger) -> tuple[RetiringKey, ...]:
    """Return the old keys that a ledger still knows, in the order in which they were replaced."""
    known = {each.hash: each for each in (*ledger.deleted, *ledger.retiring)}
    return tuple(sorted(known.values(), key=lambda each: each.since))


def find_key_replaced_near(ledger: Ledger, at: datetime) -> str | None:
    """Return the key that was replaced at some time, if the ledger still knows it."""
    near = {abs(each.since - at): each.hash for each in list_old_keys(ledger)}
    least = min(near, default=None)
    return near[least] if least is not None and least <= _CLOCK_TOLERANCE else None


def build_ledger_history(target: str, versions: Iterable[Ledger]) -> list[HistoryEntry]:
    """Return what versions of a target's ledger tell, the oldest version first."""
    found: dict[tuple[HistoryEntryKind, datetime], HistoryEntry] = {}
    for entry in (each for ledger in versions for each in _extract_history_entries(ledger)):
        before = found.get((entry.what, entry.at))
        if before is None or entry.key is not None or before.key is None:
            found[entry.what, entry.at] = replace(entry, target=target)
    return sorted(found.values(), key=lambda each: each.at)


def _extract_history_entries(ledger: Ledger) -> Iterator[HistoryEntry]:
    """Yield only what one version is sure of: an old key does not say which one took its place."""
    yield HistoryEntry(
        at=ledger.first_seen,
        what=HistoryEntryKind.KNOWN,
        sentence="rotator saw it for the first time",
    )
    before: dict[datetime, str] = {}
    for key in list_old_keys(ledger):
        if key.never_served:
            continue
        before[key.since] = key.hash
        sentence = f"key {format_short_hash(key.hash)} went out of use. {key.why.meaning}".rstrip(
            "."
        )
        yield HistoryEntry(
            at=key.since, what=HistoryEntryKind.SERVED, sentence=sentence, old_key=key.hash
        )
        if key.disabled_at is not None:
            yield HistoryEntry(
                at=key.disabled_at,
                what=HistoryEntryKind.DISABLED,
                sentence=f"key {format_short_hash(key.hash)} disabled",
                key=key.hash,
                last_used_at=key.last_used_at,
            )
    if (served := ledger.served) is not None:
        old = before.get(served.published_at)
        keys = format_replacement(old, served.hash)
        sentence = f"replaced: {keys}" if old else f"now serves {keys}"
        at = served.published_at
        yield HistoryEntry(
            at=at, what=HistoryEntryKind.SERVED, sentence=sentence, key=served.hash, old_key=old
        )
    if (hold := ledger.hold) is not None:
        sentence = f"{hold.by} put it on hold: {hold.why}"
        yield HistoryEntry(at=hold.at, what=HistoryEntryKind.COMMAND, sentence=sentence, by=hold.by)
    if (failure := ledger.failure) is not None:
        yield HistoryEntry(
            at=failure.since,
            what=HistoryEntryKind.FAILED,
            sentence=f"failed: {failure.reason.describe(failure.detail)}".rstrip(". "),
            reason=str(failure.reason),
            times=failure.count,
        )
