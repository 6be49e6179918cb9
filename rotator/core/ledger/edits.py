"""Changes of a ledger, each a frozen value with a pure `apply`.

An edit can be applied again to a newer version of the ledger (an operator may have put the
target on hold meanwhile), so none of them carries a whole ledger. `change` is what the audit
trail calls it. An edit that ends the claim is written only by the claim's holder, or by the
process that took the claim over.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from types import MappingProxyType
from typing import Any, ClassVar, Protocol

from rotator.core.keys.attachments import Attachment, merge_attachments
from rotator.core.keys.model import get_limit_period_start
from rotator.core.ledger.model import (
    MAX_DELETED_KEYS,
    Claim,
    ClaimKind,
    Deactivation,
    FailureRecord,
    ForeignValue,
    Hold,
    KeyTerms,
    Ledger,
    LimitWarning,
    LostLimit,
    PutBackRecord,
    RemovalMode,
    RetiringKey,
    ServedKey,
    SpendingReading,
)
from rotator.core.reasons import Reason
from rotator.core.target import SecretRef


class LedgerEdit(Protocol):
    """A named pure change of a ledger."""

    @property
    def audit_name(self) -> str:
        """What the audit trail calls it."""

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the changed ledger."""


def to_retiring_key(
    served: ServedKey, secret: SecretRef, *, since: datetime, why: Reason
) -> RetiringKey:
    """Return the retiring entry that a served key becomes."""
    removal = RemovalMode.NEVER if why is Reason.LEFT_BEHIND else RemovalMode.AFTER_GRACE
    if served.compromised:
        why, removal = Reason.COMPROMISED, RemovalMode.AT_ONCE
    return RetiringKey(
        **served.get_common_fields(), secret=secret, since=since, why=why, removal=removal
    )


def _retire_served_key(ledger: Ledger, *, since: datetime, why: Reason) -> Ledger:
    if ledger.served is None:
        return ledger
    if ledger.served.is_read_only:
        return replace(ledger, served=None)  # its owner looks after it
    entry = to_retiring_key(ledger.served, ledger.secret, since=since, why=why)
    if ledger.paused is not None and entry.disable_claimed and why is Reason.WITHDRAWN:
        # It has had its quarantine in the field.
        entry = replace(entry, since=min(since, ledger.paused.at), disabled_at=ledger.paused.at)
    return replace(ledger.with_retiring_key(entry), served=None)


def retire_withdrawn_key(ledger: Ledger) -> Ledger:
    """Return the ledger of a paused target as if its field were empty."""
    assert ledger.paused is not None
    return _retire_served_key(ledger, since=ledger.paused.at, why=Reason.WITHDRAWN)


def _update_retiring_key(ledger: Ledger, key: str, **changes: object) -> Ledger:
    """Change the entry of a retiring key, if it is still there."""
    entry = ledger.find_retiring_key(key)
    return ledger if entry is None else ledger.with_retiring_key(replace(entry, **changes))  # type: ignore[arg-type]


_CLEARED_GRACE_FIELDS: Mapping[str, Any] = MappingProxyType(
    {"first_since": None, "secret_recreated": False}
)
"""Resets the fields that only matter while a key waits to be disabled. Earlier releases do not know them."""


def _is_awaiting_disable(entry: RetiringKey) -> bool:
    return entry.removal is RemovalMode.AFTER_GRACE and entry.disabled_at is None


def _restart_grace(entry: RetiringKey, at: datetime) -> RetiringKey:
    """Restart a key's grace period because it may have been served until `at`. Its deadline stays."""
    if at > entry.since and _is_awaiting_disable(entry):
        entry = replace(entry, first_since=entry.first_since or entry.since)
    return replace(entry, since=max(entry.since, at), quiet_since=None)


@dataclass(frozen=True, slots=True)
class MarkCompromised:
    """An operator calls keys of the target compromised, so old ones go at once.

    A key that was left behind at another path is still served there, and stays. The served key is
    replaced as soon as the target may have another.

    Attributes:
        all_keys: whether that goes for old keys, too, and not only for the served one.
    """

    audit_name: ClassVar[str] = "leaked"

    all_keys: bool = True

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.served is not None:
            ledger = replace(ledger, served=replace(ledger.served, compromised=True))
        for entry in ledger.retiring if self.all_keys else ():
            ledger = _mark_retiring_key_compromised(ledger, entry)
        return ledger


@dataclass(frozen=True, slots=True)
class MarkKeyCompromised:
    """One key leaked, so it goes at once, or is replaced if it is served. All others stay as they are."""

    audit_name: ClassVar[str] = "old_key_leaked"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.served is not None and ledger.served.hash == self.key:
            return replace(ledger, served=replace(ledger.served, compromised=True))
        entry = ledger.find_retiring_key(self.key)
        return ledger if entry is None else _mark_retiring_key_compromised(ledger, entry)


@dataclass(frozen=True, slots=True)
class ClearKeyCompromised:
    """A person wants a leaked key back in another target: here it is an ordinary one again."""

    audit_name: ClassVar[str] = "old_key_wanted"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.served is not None and ledger.served.hash == self.key:
            return replace(ledger, served=replace(ledger.served, compromised=False))
        why, removal = Reason.MAYBE_SERVED, RemovalMode.AFTER_GRACE
        return _update_retiring_key(ledger, self.key, compromised=False, why=why, removal=removal)


def _mark_retiring_key_compromised(ledger: Ledger, entry: RetiringKey) -> Ledger:
    """Let an old key go at once, unless another path still serves it."""
    if entry.removal is RemovalMode.NEVER:
        return ledger
    return ledger.with_retiring_key(
        replace(
            entry,
            why=Reason.COMPROMISED,
            removal=RemovalMode.AT_ONCE,
            never_served=False,  # as one of those a hold would keep it
            compromised=True,
            # Do not trust that it was disabled once: a person may have enabled it since.
            disabled_at=None,
            enabled_by_hand=False,
            **_CLEARED_GRACE_FIELDS,
        )
    )


@dataclass(frozen=True, slots=True)
class SetFields:
    """Fields get other values, and nothing else follows from that.

    Attributes:
        audit_name: what the audit trail calls it.
        values: by field.
        key: hash of the old key whose fields they are; None for those of the ledger.
    """

    audit_name: str
    values: Mapping[str, object]
    key: str | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        if self.key is not None:
            return _update_retiring_key(ledger, self.key, **self.values)
        return replace(ledger, **self.values)  # type: ignore[arg-type]


REWRITE_UNCHANGED = SetFields("write_again", {})
"""Vault deletes old versions, and this one would soon be old."""

CLEAR_FAILURE = SetFields("failure_over", {"failure": None})
"""Nothing of the last failure is left to be tried again."""

CLEAR_LOST_LIMIT = SetFields("forget_lost_limit", {"lost_limit": None})
"""The target has a limit again, or the loss was reported long enough ago."""

RELEASE_HOLD = SetFields("release", {"hold": None, "put_back": None, "failure": None})
"""An operator releases the target; past failures and paste-backs are forgotten."""


def set_failure(failure: FailureRecord) -> SetFields:
    """Remember a failure; a claim stays until it expires."""
    return SetFields("failure", {"failure": failure})


def set_unreadable_since(since: datetime | None) -> SetFields:
    """The secret does not answer although Vault does, or it answers again (None)."""
    return SetFields("unread", {"unread_since": since})


def set_hold(hold: Hold) -> SetFields:
    """An operator puts the target on hold."""
    return SetFields("hold", {"hold": hold})


def set_untracked_keys(keys: tuple[str, ...]) -> SetFields:
    """Remember which working keys have the target's mark, though this ledger never made them."""
    return SetFields("unexplained", {"unexplained": keys})


def record_usage_reading(read: RetiringKey, at: datetime) -> SetFields:
    """Record a reading of an old key's use, given the entry with that reading."""
    seen = {"last_used_at": read.last_used_at, "usage": read.usage, "quiet_since": read.quiet_since}
    return SetFields("look", {"looked_at": at, **seen}, read.hash)


def mark_manually_enabled(key: str) -> SetFields:
    """A person enabled an old key again in its quarantine. It is reported, and not deleted."""
    return SetFields("enabled_by_hand", {"enabled_by_hand": True}, key)


def clear_secret_recreated(key: str) -> SetFields:
    """The old key of a recreated secret has expired, so no application can depend on it."""
    return SetFields("old_key_expired", {"secret_recreated": False}, key)


_MAYBE_SERVED_FIELDS: Mapping[str, Any] = MappingProxyType(
    {"why": Reason.MAYBE_SERVED, "removal": RemovalMode.AFTER_GRACE, "never_served": False}
)
"""What makes a key that was given up an old key like any other."""


def mark_maybe_served(key: str) -> SetFields:
    """An application has used a key that was given up."""
    return SetFields("maybe_served", _MAYBE_SERVED_FIELDS, key)


# --- the claim -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AcquireClaim:
    """Claim the target for one change.

    The keys remember what was begun for them. If the process dies, the next one finishes that. A
    served key is disabled only if the target is paused.

    Attributes:
        spending: what the key has spent that is to be deleted. Later nobody can tell.
        mark_compromised: what an operator says of the keys, if this is an emergency.
    """

    audit_name: ClassVar[str] = "claim"

    claim: Claim
    spending: SpendingReading | None = None
    mark_compromised: MarkCompromised | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        ledger = replace(ledger, claim=self.claim)
        if self.mark_compromised is not None:
            return self.mark_compromised.apply(ledger)
        if self.claim.key is not None and self.claim.kind is ClaimKind.DISABLE:
            if ledger.served is not None and ledger.served.hash == self.claim.key:
                return replace(ledger, served=replace(ledger.served, disable_claimed=True))
            works = {"disabled_at": None, "enabled_by_hand": False}  # whatever was remembered
            return _update_retiring_key(ledger, self.claim.key, disable_claimed=True, **works)
        if self.claim.key is not None and self.claim.kind is ClaimKind.DELETE:
            entry = ledger.find_retiring_key(self.claim.key)
            left = entry is not None and entry.is_handed_over_to_peers
            spending = entry.spending if entry is not None and left else self.spending
            return _update_retiring_key(
                ledger, self.claim.key, delete_claimed=True, spending=spending
            )
        return ledger


@dataclass(frozen=True, slots=True)
class RenewClaim:
    """Base the claim on a newer version of the secret, or write down its key's odd digest."""

    audit_name: ClassVar[str] = "renew_claim"

    base_version: int
    base_created_time: datetime | None
    key: str | None = None
    value_sha256: str | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.claim is None:
            return ledger
        claim = replace(
            ledger.claim,
            base_version=self.base_version,
            base_created_time=self.base_created_time,
            key=self.key or ledger.claim.key,
            value_sha256=self.value_sha256 or ledger.claim.value_sha256,
        )
        return replace(ledger, claim=claim)


@dataclass(frozen=True, slots=True)
class TakeOverClaim:
    """Continue another process's claim as its new holder; kind, nonce and op stay."""

    audit_name: ClassVar[str] = "take_over"

    holder: str
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.claim is None:
            return ledger
        claim = replace(ledger.claim, holder=self.holder, started_at=self.at, written_at=None)
        return replace(ledger, claim=claim)


@dataclass(frozen=True, slots=True)
class ReleaseClaim:
    """End the claim without any other change.

    Attributes:
        failure: what to remember of it.
        nonce: of an attempt that may still turn out to have made a key.
    """

    audit_name: ClassVar[str] = "drop_claim"

    failure: FailureRecord | None = None
    nonce: str | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        if self.nonce is not None:
            ledger = ledger.with_abandoned_nonce(f"?{self.nonce}")
        return replace(ledger, claim=None, failure=self.failure or ledger.failure)


# --- which key is served -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CreateLedger:
    """Begin to remember a target, or begin anew after its ledger was lost."""

    audit_name: ClassVar[str] = "create"

    ledger: Ledger

    def apply(self, ledger: Ledger | None) -> Ledger:
        del ledger
        return self.ledger


@dataclass(frozen=True, slots=True)
class PromoteKey:
    """The new key is served: it becomes so here, the old one retires, the claim ends.

    Attributes:
        served: the key that is now served.
        why: why its predecessor retires.
        clears_compromised: whether a person named it who knew that it leaked. Else the ledger's word stays.
    """

    audit_name: ClassVar[str] = "promote"

    served: ServedKey
    why: Reason = Reason.SUPERSEDED
    clears_compromised: bool = False

    def apply(self, ledger: Ledger) -> Ledger:
        leaked = any(
            x.compromised for x in ledger.list_tracked_keys() if x.hash == self.served.hash
        )
        served = replace(self.served, compromised=leaked and not self.clears_compromised)
        if ledger.served is None and ledger.foreign is None:
            # Its last key was taken out of the field, and gets its successor only now.
            last = ledger.find_last_retired_key()
            if last is not None and last.removal is not RemovalMode.AT_ONCE:
                # Applications had no other key until now, so the deadline restarts too.
                afresh = replace(last, since=self.served.published_at, quiet_since=None)
                ledger = ledger.with_retiring_key(replace(afresh, first_since=None))
        if ledger.served is not None and ledger.served.hash != self.served.hash:
            attached = tuple(
                sorted(merge_attachments(ledger.served.attached, self.served.attached))
            )
            ledger = replace(ledger, served=replace(ledger.served, attached=attached))
            ledger = _retire_served_key(ledger, since=self.served.published_at, why=self.why)
        if ledger.claim is not None and ledger.claim.lost_limit is not None:
            ledger = replace(ledger, lost_limit=ledger.claim.lost_limit)
        ledger = ledger.without_retiring_key(self.served.hash)
        return replace(ledger, served=served, foreign=None, vacant=None, claim=None, failure=None)


@dataclass(frozen=True, slots=True)
class RecordSecretDrift:
    """Somebody else changed the secret: what is served now, and what that means for the rest.

    Attributes:
        served: the key that the value is, or None.
        foreign: set if the value is not a key of the account.
        why: why the former served key retires, if it is another.
        at: when it was noticed.
        restart_grace_for: hashes of retiring keys that were served in between.
        put_back: set if a known key was put back.
        hold: set if that happened twice within one period.
        nonce: from the served key's marker; it is not abandoned any longer.
        empty_version: the secret's version, if the field is empty in it; 0 if the secret has no versions.
        secret_recreated: whether the secret was deleted with all its versions, and has no key since.
        lost_limit: the limit that the previous key had and the served key lacks, or None.
    """

    audit_name: ClassVar[str] = "value_seen"

    served: ServedKey | None
    foreign: ForeignValue | None
    why: Reason
    at: datetime
    restart_grace_for: frozenset[str] = frozenset()
    put_back: PutBackRecord | None = None
    hold: Hold | None = None
    nonce: str | None = None
    empty_version: int | None = None
    secret_recreated: bool = False
    lost_limit: LostLimit | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        before = ledger.served
        if before is not None and (self.served is None or self.served.hash != before.hash):
            ledger = _retire_served_key(ledger, since=self.at, why=self.why)
        if self.served is not None:
            if self.nonce is not None and not ledger.accounts_for_key(self.served.hash, self.nonce):
                ledger = replace(ledger, whole_life=False)  # an older ledger was put back
            ledger = ledger.without_retiring_key(self.served.hash)
        for entry in ledger.retiring:
            if entry.hash in self.restart_grace_for:
                afresh = _restart_grace(entry, self.at)
                if entry.never_served:
                    afresh = replace(afresh, **_MAYBE_SERVED_FIELDS)
                ledger = ledger.with_retiring_key(afresh)
        if self.secret_recreated:
            # Marked before the secret is recreated, so that no crash after the publish can lose it.
            for entry in ledger.retiring:
                if entry.why is Reason.WITHDRAWN and _is_awaiting_disable(entry):
                    ledger = ledger.with_retiring_key(replace(entry, secret_recreated=True))
        return replace(
            ledger,
            served=self.served,
            foreign=self.foreign,
            vacant=self.empty_version,
            lost_limit=self.lost_limit or ledger.lost_limit,
            put_back=self.put_back or ledger.put_back,
            hold=ledger.hold if ledger.hold and not ledger.hold.is_expired(self.at) else self.hold,
            abandoned=tuple(each for each in ledger.abandoned if each != self.nonce),
        )


@dataclass(frozen=True, slots=True)
class RecordPathChange:
    """The configuration names another path or field; what was served at the old one stays there."""

    audit_name: ClassVar[str] = "moved"

    secret: SecretRef
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        ledger = _retire_served_key(ledger, since=self.at, why=Reason.LEFT_BEHIND)
        return replace(ledger, secret=self.secret, foreign=None, vacant=None, put_back=None)


# --- keys on their way out -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AbandonAttempt:
    """Give up an attempt whose key can never have been served, and its key with it.

    Attributes:
        nonce: of the attempt.
        key: its key, if one was made.
        failure: what to remember of it.
    """

    audit_name: ClassVar[str] = "abandon"

    nonce: str
    key: RetiringKey | None = None
    failure: FailureRecord | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        ledger = replace(
            ledger.with_abandoned_nonce(self.nonce),
            claim=None,
            failure=self.failure or ledger.failure,
        )
        return ledger.with_retiring_key(self.key) if self.key is not None else ledger


@dataclass(frozen=True, slots=True)
class AddRetiringKeys:
    """Keys that no ledger entry knew get one, with a full grace; the claim ends.

    Attributes:
        keys: the new entries.
        failure: what to remember of it.
    """

    audit_name: ClassVar[str] = "retire_keys"

    keys: tuple[RetiringKey, ...]
    failure: FailureRecord | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        for key in self.keys:
            if not ledger.tracks_key(key.hash):
                ledger = ledger.with_retiring_key(key)
        return replace(ledger, claim=None, failure=self.failure or ledger.failure)


def _get_remaining_failure(ledger: Ledger, entry: RetiringKey | None) -> FailureRecord | None:
    """Neither the removal of a failed key nor half an emergency is a success: the back-off stays."""
    unfinished = ledger.served is not None and ledger.served.compromised
    return ledger.failure if entry is None or entry.never_served or unfinished else None


@dataclass(frozen=True, slots=True)
class RecordKeyDisabled:
    """A key was disabled, or found so; its quarantine begins, the claim ends."""

    audit_name: ClassVar[str] = "disabled"

    key: str
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        failure = _get_remaining_failure(ledger, ledger.find_retiring_key(self.key))
        ledger = replace(ledger, claim=None, failure=failure)
        served, paused = ledger.served, ledger.paused
        if paused is not None and served is not None and served.hash == self.key:
            paused = replace(paused, at=max(paused.at, self.at))
            served = replace(served, disable_claimed=True)
            ledger = replace(ledger, paused=paused, served=served, failure=None)
        return _update_retiring_key(
            ledger, self.key, disabled_at=self.at, enabled_by_hand=False, **_CLEARED_GRACE_FIELDS
        )


@dataclass(frozen=True, slots=True)
class ClearPendingDisable:
    """No disable that rotator ever sent can still reach the served key."""

    audit_name: ClassVar[str] = "no_longer_threatened"

    def apply(self, ledger: Ledger) -> Ledger:
        served = ledger.served
        return replace(ledger, served=replace(served, disable_claimed=False)) if served else ledger


def _add_deleted_spending(
    ledger: Ledger, spending: SpendingReading, *, counts_against_limit: bool
) -> Ledger:
    """Add what a deleted key had spent."""
    counted, uncounted, now = ledger.deleted_spending, ledger.uncounted, spending.seen_at
    began = min(get_limit_period_start("weekly", now), get_limit_period_start("monthly", now))
    if uncounted is not None and uncounted.seen_at < began:
        counted, uncounted = _add_readings(uncounted, counted), None
    if counts_against_limit:
        return replace(
            ledger, deleted_spending=_add_readings(counted, spending), uncounted=uncounted
        )
    return replace(ledger, deleted_spending=counted, uncounted=_add_readings(uncounted, spending))


def _add_readings(
    one: SpendingReading | None, other: SpendingReading | None
) -> SpendingReading | None:
    return one + other if one is not None and other is not None else one or other


@dataclass(frozen=True, slots=True)
class RecordKeyDeleted:
    """A retiring key is gone from OpenRouter; the claim ends.

    It is remembered for a while: its value may be put back.

    Attributes:
        key: its hash.
        spent: what it had spent when it was last seen, if somebody else deleted it.
    """

    audit_name: ClassVar[str] = "removed"

    key: str
    spent: SpendingReading | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        entry, deleted = (
            ledger.find_retiring_key(self.key),
            ledger.get_deleted_spending(excluding={self.key}),
        )
        failure = _get_remaining_failure(ledger, entry)
        ledger = replace(ledger.without_retiring_key(self.key), claim=None, failure=failure)
        spent = entry.spending or self.spent if entry is not None else None
        if entry is not None and spent is not None:
            ledger = replace(ledger, deleted_spending=deleted)
            ledger = _add_deleted_spending(ledger, spent, counts_against_limit=not entry.limit_kept)
        elif entry is not None and not entry.never_served:
            ledger = replace(ledger, whole_life=False)  # somebody else deleted it
        if entry is None or entry.never_served:
            return ledger
        others = tuple(each for each in ledger.deleted if each.hash != self.key)
        entry = replace(
            entry, limit_kept=False, elsewhere=(), spending=spent, **_CLEARED_GRACE_FIELDS
        )
        return replace(ledger, deleted=(*others, entry)[-MAX_DELETED_KEYS:])


@dataclass(frozen=True, slots=True)
class MarkLeftBehind:
    """A retiring key is still served at a path that is no longer configured: leave it alone."""

    audit_name: ClassVar[str] = "left_behind"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        return _update_retiring_key(
            replace(ledger, claim=None),
            self.key,
            why=Reason.LEFT_BEHIND,
            removal=RemovalMode.NEVER,
            never_served=False,
            **_CLEARED_GRACE_FIELDS,
        )


@dataclass(frozen=True, slots=True)
class RecordOtherRefs:
    """Other fields hold a key of the target. They may leave the configuration."""

    audit_name: ClassVar[str] = "held_elsewhere"

    key: str
    refs: tuple[SecretRef, ...]

    def apply(self, ledger: Ledger) -> Ledger:
        served = ledger.served
        if served is not None and served.hash == self.key:
            return replace(ledger, served=replace(served, elsewhere=self.refs))
        return _update_retiring_key(ledger, self.key, elsewhere=self.refs)


@dataclass(frozen=True, slots=True)
class RestartGrace:
    """A retiring key may have been served again for a while; the claim ends.

    The operator who rolled back wanted the key to work and may have enabled it, so neither an
    earlier disable nor an earlier reason to hurry counts any longer. But one that leaked goes at once.

    Attributes:
        keeps_deadline: whether the cause is a write to the secret instead of a rollback. Such writes
            can repeat forever, so they do not postpone the drain deadline.
    """

    audit_name: ClassVar[str] = "grace_afresh"

    key: str
    at: datetime
    failure: FailureRecord | None = None
    keeps_deadline: bool = False

    def apply(self, ledger: Ledger) -> Ledger:
        ledger = replace(ledger, claim=None, failure=self.failure or ledger.failure)
        entry = ledger.find_retiring_key(self.key)
        if entry is None:
            return ledger
        hurried = entry.removal is RemovalMode.AT_ONCE and not entry.compromised
        first_since = _restart_grace(entry, self.at).first_since if self.keeps_deadline else None
        return ledger.with_retiring_key(
            replace(
                entry,
                since=self.at,
                first_since=first_since,
                why=Reason.MAYBE_SERVED if hurried else entry.why,
                removal=RemovalMode.AFTER_GRACE if hurried else entry.removal,
                never_served=False,
                quiet_since=None,
                disabled_at=None,
                enabled_by_hand=False,
            )
        )


# --- what operators say ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetDeactivation:
    """From now on no key of the target may work, or they may again (None). Only that ends a lock.

    Attributes:
        deactivation: why not, or None.
        already_disabled: hashes of keys that rotator disabled for it before it could write that down.
    """

    audit_name: ClassVar[str] = "paused"

    deactivation: Deactivation | None
    already_disabled: frozenset[str] = frozenset()

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.served is not None and ledger.served.hash in self.already_disabled:
            ledger = replace(ledger, served=replace(ledger.served, disable_claimed=True))
        paused, before = self.deactivation, ledger.paused
        if paused is not None and before is not None and before.locked:
            paused = replace(paused, locked=True)
        return replace(ledger, paused=paused)


@dataclass(frozen=True, slots=True)
class RecordHooksRun:
    """The hooks ran for a served key."""

    audit_name: ClassVar[str] = "announced"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        failure = ledger.failure
        hook_failed = failure is not None and failure.reason is Reason.HOOK_FAILED
        return replace(ledger, announced=self.key, failure=None if hook_failed else failure)


@dataclass(frozen=True, slots=True)
class RecordAttachments:
    """The served key is attached to what the old one was, for which applications could not wait.

    Or it has another guardrail, because the configuration names another one.

    Attributes:
        is_pending: the change is about to begin, and the key counts as unguarded until it is complete.
    """

    audit_name: ClassVar[str] = "guarded"

    key: str
    attachments: tuple[Attachment, ...] = ()
    guardrail: str | None = None
    is_pending: bool = False

    def apply(self, ledger: Ledger) -> Ledger:
        served, failure = ledger.served, ledger.failure
        if served is None or served.hash != self.key:
            return ledger
        late = failure is not None and failure.reason is Reason.UNGUARDED and not self.is_pending
        served = replace(
            served, attached=self.attachments, guardrail=self.guardrail, unguarded=self.is_pending
        )
        return replace(ledger, served=served, failure=None if late else failure)


@dataclass(frozen=True, slots=True)
class RecordLimitWarning:
    """The target nears its limit."""

    audit_name: ClassVar[str] = "warned"

    warning: LimitWarning

    def apply(self, ledger: Ledger) -> Ledger:
        return replace(ledger, warned=self.warning)


@dataclass(frozen=True, slots=True)
class RecordByokWarning:
    """Credits plus BYOK spending exceeded the target's limit, which does not count BYOK."""

    audit_name: ClassVar[str] = "byok_warned"

    warning: LimitWarning

    def apply(self, ledger: Ledger) -> Ledger:
        return replace(ledger, byok_warned=self.warning)


@dataclass(frozen=True, slots=True)
class RecordKeyTerms:
    """The served key's own limit was changed at OpenRouter."""

    audit_name: ClassVar[str] = "terms_seen"

    key: str
    terms: KeyTerms

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.served is None or ledger.served.hash != self.key:
            return ledger
        return replace(ledger, served=replace(ledger.served, terms=self.terms))


@dataclass(frozen=True, slots=True)
class MarkLostLimitReported:
    """A lost limit is reported."""

    audit_name: ClassVar[str] = "report_lost_limit"

    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.lost_limit is None:
            return ledger
        return replace(ledger, lost_limit=replace(ledger.lost_limit, reported_at=self.at))


@dataclass(frozen=True, slots=True)
class ForceRetireKeys:
    """An operator retires old keys now, used or not.

    One that a person had enabled again is disabled once more, and its quarantine starts anew.
    """

    audit_name: ClassVar[str] = "retire"

    keys: frozenset[str]

    def apply(self, ledger: Ledger) -> Ledger:
        for entry in ledger.retiring:
            if entry.hash in self.keys:
                retired = replace(
                    entry,
                    why=Reason.RETIRED,
                    removal=RemovalMode.AT_ONCE,
                    never_served=False,  # as one of those a hold would keep it
                    enabled_by_hand=False,
                    disabled_at=None if entry.enabled_by_hand else entry.disabled_at,
                    **_CLEARED_GRACE_FIELDS,
                )
                ledger = ledger.with_retiring_key(retired)
        return ledger


@dataclass(frozen=True, slots=True)
class AdoptServedKey:
    """An operator takes a key under management as it is: its age counts from now."""

    audit_name: ClassVar[str] = "adopt"

    key: str
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        if ledger.served is None or ledger.served.hash != self.key:
            return ledger  # another key is served by now
        return replace(ledger, served=replace(ledger.served, due_from=self.at))
