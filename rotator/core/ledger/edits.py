"""Ledger edits: frozen values whose pure `apply` method returns the changed ledger.

After a check-and-set conflict, an edit is applied again to the newer version of the ledger. An edit
therefore describes a change instead of carrying a whole ledger, so that it preserves concurrent
changes such as an operator's hold.

An edit that releases the claim may be written only by the claim's holder, or by the process that
took the claim over. Each edit's `audit_name` is the released value of `change` in its
`ledger.change` audit event, and must not change.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from types import MappingProxyType
from typing import Any, ClassVar, Protocol

from rotator.core.keys.attachments import Attachment, merge_attachments
from rotator.core.keys.model import get_limit_period_start
from rotator.core.ledger.activity_reads import prune_activity_times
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
from rotator.core.ledger.returned_keys import with_returned_key
from rotator.core.reasons import Reason
from rotator.core.target import SecretRef


class LedgerEdit(Protocol):
    """A named, pure change to a ledger."""

    @property
    def audit_name(self) -> str:
        """The edit's name in the audit trail."""

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the changed ledger."""


def to_retiring_key(
    served: ServedKey, secret: SecretRef, *, since: datetime, why: Reason
) -> RetiringKey:
    """Return a retiring key for the served key, with a grace period that begins at `since`.

    A compromised key is due for immediate removal. A key that stays served at a former path
    (`Reason.LEFT_BEHIND`) is otherwise never removed.
    """
    removal = RemovalMode.NEVER if why is Reason.LEFT_BEHIND else RemovalMode.AFTER_GRACE
    if served.compromised:
        why, removal = Reason.COMPROMISED, RemovalMode.AT_ONCE
    return RetiringKey(
        **served.get_common_fields(), secret=secret, since=since, why=why, removal=removal
    )


_UNCONFIRMED_DISABLE = "unconfirmed_disable"
"""The entry of `Ledger.extensions` that has a served key's hash while the key is being disabled."""


def is_disable_unconfirmed(ledger: Ledger, key: str) -> bool:
    """Return whether rotator began to disable a served key, but has not recorded a success.

    The key may then have worked long after `Deactivation.at`, so its quarantine has not begun.
    """
    return ledger.get_extension(_UNCONFIRMED_DISABLE) == key


def _retire_served_key(ledger: Ledger, *, since: datetime, why: Reason) -> Ledger:
    """Return the ledger with its served key, if any, retiring. A borrowed key is only noted.

    A borrowed key that leaked does retire. If a key is withdrawn after rotator disabled it for a
    deactivation, it retires as disabled since that deactivation.
    """
    if ledger.served is None:
        return ledger
    if ledger.served.is_read_only:
        # The installation that owns the key retires it.
        return replace(with_returned_key(ledger, ledger.served.hash), served=None)
    entry = to_retiring_key(ledger.served, ledger.secret, since=since, why=why)
    is_disabled = entry.disable_claimed and not is_disable_unconfirmed(ledger, entry.hash)
    if ledger.paused is not None and is_disabled and why is Reason.WITHDRAWN:
        # The key was disabled while it was still served, so its quarantine began back then.
        entry = replace(entry, since=min(since, ledger.paused.at), disabled_at=ledger.paused.at)
    return replace(ledger.with_retiring_key(entry), served=None)


def _note_replaced_delivery(ledger: Ledger, new_key: str) -> Ledger:
    """Return the ledger with `announced` ready for a key that is about to replace the served key.

    An unfinished delivery may have given the application the outgoing key. So if the key from before
    that delivery returns, as in a rollback, it must be delivered again although it was announced.
    """
    # While the field had no key, the outgoing key may have been deleted.
    old_keys = (key for key in (*ledger.retiring, *ledger.deleted) if not key.never_served)
    outgoing = ledger.served or max(old_keys, key=RetiringKey.get_serving_order, default=None)
    if outgoing is None or outgoing.hash == new_key or ledger.announced not in ("", new_key):
        return ledger
    return replace(ledger, announced=outgoing.hash)


def retire_withdrawn_key(ledger: Ledger) -> Ledger:
    """Return a deactivated target's ledger as if its key were removed from the secret."""
    assert ledger.paused is not None
    return _retire_served_key(ledger, since=ledger.paused.at, why=Reason.WITHDRAWN)


def _update_retiring_key(ledger: Ledger, key: str, **changes: object) -> Ledger:
    """Return the ledger with fields of a retiring key set; unchanged if the key is not retiring."""
    entry = ledger.find_retiring_key(key)
    return ledger if entry is None else ledger.with_retiring_key(replace(entry, **changes))  # type: ignore[arg-type]


_CLEARED_GRACE_FIELDS: Mapping[str, Any] = MappingProxyType(
    {"first_since": None, "secret_recreated": False}
)
"""Defaults of the fields that only matter while a key waits to be disabled.

Earlier releases reject a ledger in which these fields are set, so they are cleared promptly.
"""


def _restart_grace(entry: RetiringKey, at: datetime) -> RetiringKey:
    """Return a copy of the key with its grace period restarted at `at`, and the same deadline.

    The key may have been served until `at`. The start never moves back. The time since which the
    key's spending was unchanged is cleared.
    """
    if at > entry.since and entry.is_awaiting_disable:
        entry = replace(entry, first_since=entry.first_since or entry.since)
    return replace(entry, since=max(entry.since, at), quiet_since=None)


@dataclass(frozen=True, slots=True)
class MarkCompromised:
    """Mark the target's keys as leaked.

    Retiring keys become due for immediate removal, except those that are still served at a former
    path. The served key is replaced as soon as the target may have a new key.

    Attributes:
        all_keys: whether to mark the retiring keys too, and not only the served key.
    """

    audit_name: ClassVar[str] = "leaked"

    all_keys: bool = True

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the served key flagged as leaked.

        With `all_keys`, the retiring keys are flagged too. They become due for immediate removal.
        A key left behind at a former path is not flagged.
        """
        if ledger.served is not None:
            ledger = replace(ledger, served=replace(ledger.served, compromised=True))
        for entry in ledger.retiring if self.all_keys else ():
            ledger = _mark_retiring_key_compromised(ledger, entry)
        return ledger


@dataclass(frozen=True, slots=True)
class MarkKeyCompromised:
    """Mark one key as leaked, so that it is removed immediately, or replaced if it is served."""

    audit_name: ClassVar[str] = "old_key_leaked"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key flagged as leaked; unchanged if the key is untracked.

        A retiring key becomes due for immediate removal. A key left behind at a former path is not
        flagged.
        """
        if ledger.served is not None and ledger.served.hash == self.key:
            return replace(ledger, served=replace(ledger.served, compromised=True))
        entry = ledger.find_retiring_key(self.key)
        return ledger if entry is None else _mark_retiring_key_compromised(ledger, entry)


@dataclass(frozen=True, slots=True)
class ClearKeyCompromised:
    """Clear a key's leaked flag, because an operator rolled another target back to that key."""

    audit_name: ClassVar[str] = "old_key_wanted"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        """Clear the leaked flag. A retiring key also returns to removal after its grace period."""
        if ledger.served is not None and ledger.served.hash == self.key:
            return replace(ledger, served=replace(ledger.served, compromised=False))
        why, removal = Reason.MAYBE_SERVED, RemovalMode.AFTER_GRACE
        return _update_retiring_key(ledger, self.key, compromised=False, why=why, removal=removal)


def _mark_retiring_key_compromised(ledger: Ledger, entry: RetiringKey) -> Ledger:
    """Return the ledger with a retiring key marked for immediate removal.

    The ledger is returned unchanged if the key is still served at a former path. Otherwise the key
    is also flagged as leaked, and an earlier disable is forgotten, so that it is disabled again.
    """
    if entry.removal is RemovalMode.NEVER:
        return ledger
    return ledger.with_retiring_key(
        replace(
            entry,
            why=Reason.COMPROMISED,
            removal=RemovalMode.AT_ONCE,
            never_served=False,  # a hold would block the removal of a never-served key
            compromised=True,
            # Disable the key again even if it was disabled: it may have been re-enabled since.
            disabled_at=None,
            enabled_by_hand=False,
            **_CLEARED_GRACE_FIELDS,
        )
    )


@dataclass(frozen=True, slots=True)
class SetFields:
    """Set fields of the ledger, or of one retiring key, with no other effect.

    Attributes:
        audit_name: the edit's name in the audit trail.
        values: the new values, by attribute name.
        key: the hash of the retiring key to change, or None to change the ledger's own fields.
    """

    audit_name: str
    values: Mapping[str, object]
    key: str | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the values set; unchanged if `key` names no retiring key."""
        if self.key is not None:
            return _update_retiring_key(ledger, self.key, **self.values)
        return replace(ledger, **self.values)  # type: ignore[arg-type]


REWRITE_UNCHANGED = SetFields("write_again", {})
"""Rewrite the ledger unchanged, before Vault's `delete_version_after` deletes it."""

CLEAR_FAILURE = SetFields("failure_over", {"failure": None})
"""Clear the recorded failure, because there is nothing left to retry."""

CLEAR_LOST_LIMIT = SetFields("forget_lost_limit", {"lost_limit": None})
"""Clear the lost limit, because the target has a limit again or the report is old enough."""

RELEASE_HOLD = SetFields("release", {"hold": None, "put_back": None, "failure": None})
"""Release the hold. Also forget the last failure and the last old key that was written back."""


def set_failure(failure: FailureRecord) -> SetFields:
    """Return an edit that records a failure. Any claim stays in place until it expires."""
    return SetFields("failure", {"failure": failure})


def set_unreadable_since(since: datetime | None) -> SetFields:
    """Return an edit that records since when the secret is unreadable; None clears the record."""
    return SetFields("unread", {"unread_since": since})


def set_hold(hold: Hold) -> SetFields:
    """Return an edit that puts the target on hold."""
    return SetFields("hold", {"hold": hold})


def set_untracked_keys(keys: tuple[str, ...]) -> SetFields:
    """Return an edit that records valid keys which have our marker but no entry in this ledger."""
    return SetFields("unexplained", {"unexplained": keys})


def record_usage_reading(polled: RetiringKey, at: datetime) -> SetFields:
    """Return an edit that stores a poll of a retiring key's usage.

    Args:
        polled: the key's entry, updated with the result of the poll.
        at: the time of the poll.
    """
    usage_fields = {
        "last_used_at": polled.last_used_at,
        "usage": polled.usage,
        "quiet_since": polled.quiet_since,
    }
    return SetFields("look", {"looked_at": at, **usage_fields}, polled.hash)


def mark_manually_enabled(key: str) -> SetFields:
    """Return an edit for a key that was re-enabled in quarantine: it is reported, not deleted."""
    return SetFields("enabled_by_hand", {"enabled_by_hand": True}, key)


def clear_secret_recreated(key: str) -> SetFields:
    """Return an edit that allows removing a recreated secret's old key, because it has expired."""
    return SetFields("old_key_expired", {"secret_recreated": False}, key)


_MAYBE_SERVED_FIELDS: Mapping[str, Any] = MappingProxyType(
    {"why": Reason.MAYBE_SERVED, "removal": RemovalMode.AFTER_GRACE, "never_served": False}
)
"""Field values that give the key of an abandoned attempt a normal grace period."""


def mark_maybe_served(key: str) -> SetFields:
    """Return an edit that gives an abandoned attempt's key a grace period, because it was used."""
    return SetFields("maybe_served", _MAYBE_SERVED_FIELDS, key)


# --- the claim -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AcquireClaim:
    """Lock the target for one operation.

    A claim to disable or delete a key also sets a flag on that key, in the same write. The flag
    outlasts the claim, so that after a crash the next process knows that rotator began the change,
    and finishes it. A served key is disabled only if the target is deactivated.

    Attributes:
        claim: the claim to record.
        spending: for a delete, what the key has spent. It is recorded first, because OpenRouter
            does not report the spending of a deleted key.
        mark_compromised: in an emergency, the edit that marks the keys as leaked in the same write.
    """

    audit_name: ClassVar[str] = "claim"

    claim: Claim
    spending: SpendingReading | None = None
    mark_compromised: MarkCompromised | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return a copy of the ledger with the claim recorded.

        The copy flags the keys as leaked, or the claim's key as being removed, if the edit says so.
        A disable claim also forgets an earlier disable of a retiring key. A delete claim also
        records the key's spending.
        """
        ledger = replace(ledger, claim=self.claim)
        if self.mark_compromised is not None:
            return self.mark_compromised.apply(ledger)
        if self.claim.key is not None and self.claim.kind is ClaimKind.DISABLE:
            if ledger.served is not None and ledger.served.hash == self.claim.key:
                ledger = replace(ledger, served=replace(ledger.served, disable_claimed=True))
                return ledger.with_extension(_UNCONFIRMED_DISABLE, self.claim.key)
            # A new disable means that the key works now, whatever was recorded earlier.
            still_enabled = {"disabled_at": None, "enabled_by_hand": False}
            return _update_retiring_key(
                ledger, self.claim.key, disable_claimed=True, **still_enabled
            )
        if self.claim.key is not None and self.claim.kind is ClaimKind.DELETE:
            entry = ledger.find_retiring_key(self.claim.key)
            # What a key spent after it was handed over counts for the other targets.
            is_handed_over = entry is not None and entry.is_handed_over_to_peers
            spending = entry.spending if entry is not None and is_handed_over else self.spending
            return _update_retiring_key(
                ledger, self.claim.key, delete_claimed=True, spending=spending
            )
        return ledger


@dataclass(frozen=True, slots=True)
class RenewClaim:
    """Update the claim, which restarts its timeout.

    The edit rebases the claim on a newer version of the secret. It can also record the new key's
    hash and the SHA-256 of its plaintext if they differ, so that recovery can recognize the key in
    the secret.
    """

    audit_name: ClassVar[str] = "renew_claim"

    base_version: int
    base_created_time: datetime | None
    key: str | None = None
    value_sha256: str | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the claim rebased, and any new key hash and digest recorded.

        A ledger without a claim is returned unchanged.
        """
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
    """Become the holder of another process's claim, keeping its kind, nonce and operation id."""

    audit_name: ClassVar[str] = "take_over"

    holder: str
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with a new claim holder and start time; unchanged if unclaimed."""
        if ledger.claim is None:
            return ledger
        claim = replace(ledger.claim, holder=self.holder, started_at=self.at, written_at=None)
        return replace(ledger, claim=claim)


@dataclass(frozen=True, slots=True)
class ReleaseClaim:
    """Release the claim without changing any key.

    Attributes:
        failure: the failure to record, if any.
        nonce: the nonce of an attempt with an unknown outcome. It is recorded so that a key which
            appears later is recognized as ours.
    """

    audit_name: ClassVar[str] = "drop_claim"

    failure: FailureRecord | None = None
    nonce: str | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with no claim, and any failure and unresolved nonce recorded."""
        if self.nonce is not None:
            ledger = ledger.with_abandoned_nonce(f"?{self.nonce}")
        return replace(ledger, claim=None, failure=self.failure or ledger.failure)


# --- the served key ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CreateLedger:
    """Create the ledger of a new target, or of a target whose ledger was lost."""

    audit_name: ClassVar[str] = "create"

    ledger: Ledger

    def apply(self, ledger: Ledger | None) -> Ledger:
        """Return the new ledger, ignoring the given one."""
        del ledger
        return self.ledger


@dataclass(frozen=True, slots=True)
class PromoteKey:
    """Record that a key was published: serve it, retire its predecessor and release the claim.

    Attributes:
        served: the key that is now served.
        why: why its predecessor retires.
        clears_compromised: whether an operator chose this key while knowing that it had leaked.
            Otherwise the key keeps the `compromised` flag that it has in the ledger.
    """

    audit_name: ClassVar[str] = "promote"

    served: ServedKey
    why: Reason = Reason.SUPERSEDED
    clears_compromised: bool = False

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key served, its predecessor retiring, and no claim or failure.

        If the field was empty, the grace period and deadline of the last retired key restart,
        unless that key is due for immediate removal. The claim's `lost_limit` moves to the ledger.
        A key that the ledger flags as leaked keeps the flag, unless `clears_compromised` is set.
        """
        # Take the flag from the ledger that is being edited, not from `self.served`: another
        # process may have marked the key as leaked since this edit was built.
        leaked = any(
            key.compromised for key in ledger.list_tracked_keys() if key.hash == self.served.hash
        )
        served = replace(self.served, compromised=leaked and not self.clears_compromised)
        ledger = _note_replaced_delivery(ledger, served.hash)
        if ledger.served is None and ledger.foreign is None:
            # The field was empty, so the previous key only gets its successor now.
            last = ledger.find_last_retired_key()
            if last is not None and last.removal is not RemovalMode.AT_ONCE:
                # Applications had no other key until now, so the deadline restarts too.
                restarted = replace(last, since=self.served.published_at, quiet_since=None)
                ledger = ledger.with_retiring_key(replace(restarted, first_since=None))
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
    """Record that the secret was changed outside rotator, and update the old keys accordingly.

    Attributes:
        served: the key that the field now contains, or None.
        foreign: set if the field contains a value that is not a key of the account.
        why: why the previously served key retires, if the field no longer contains it.
        at: when the change was noticed.
        restart_grace_for: hashes of retiring keys that were served in intermediate versions.
        put_back: set if an old key was written back into the secret.
        hold: the hold to set if that makes the field contested.
        nonce: the nonce in the served key's marker. It is removed from the abandoned nonces.
        empty_version: the secret's version if the field is empty; 0 if the secret has no versions.
        secret_recreated: whether the secret was deleted with all its versions, and has had no key
            since.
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
        """Return the ledger with the field's new content recorded, and a displaced key retiring.

        The keys in `restart_grace_for` get a new grace period. A hold that is in force is kept. If
        rotator created the served key but has no record of it, the spending history is marked as
        incomplete.
        """
        previous = ledger.served
        if self.served is not None:
            ledger = _note_replaced_delivery(ledger, self.served.hash)
            if previous is None or previous.hash != self.served.hash:
                ledger = _clear_hook_failure(ledger)  # it must not delay the new key's delivery
        if previous is not None and (self.served is None or self.served.hash != previous.hash):
            ledger = _retire_served_key(ledger, since=self.at, why=self.why)
        if self.served is not None:
            if self.nonce is not None and not ledger.accounts_for_key(self.served.hash, self.nonce):
                # We created this key but have no record of it, so the ledger was restored from a
                # backup and its spending history is incomplete.
                ledger = replace(ledger, whole_life=False)
            ledger = ledger.without_retiring_key(self.served.hash)
        for entry in ledger.retiring:
            if entry.hash in self.restart_grace_for:
                restarted = _restart_grace(entry, self.at)
                if entry.never_served:
                    restarted = replace(restarted, **_MAYBE_SERVED_FIELDS)
                ledger = ledger.with_retiring_key(restarted)
        if self.secret_recreated:
            # Marked before the secret is recreated, so that no crash after the publish can lose it.
            for entry in ledger.retiring:
                if entry.why is Reason.WITHDRAWN and entry.is_awaiting_disable:
                    ledger = ledger.with_retiring_key(replace(entry, secret_recreated=True))
        return replace(
            ledger,
            served=self.served,
            foreign=self.foreign,
            vacant=self.empty_version,
            lost_limit=self.lost_limit or ledger.lost_limit,
            put_back=self.put_back or ledger.put_back,
            # Keep a hold that is in force: an operator may have set it concurrently.
            hold=ledger.find_active_hold(self.at) or self.hold,
            abandoned=tuple(nonce for nonce in ledger.abandoned if nonce != self.nonce),
        )


@dataclass(frozen=True, slots=True)
class RecordPathChange:
    """Record a newly configured path or field.

    Attributes:
        served: the served key if the new location has it. Otherwise it stays at the former one.
        restart_grace_for: with `served`, the retiring keys that the new location may have served.
    """

    audit_name: ClassVar[str] = "moved"

    secret: SecretRef
    at: datetime
    served: ServedKey | None = None
    restart_grace_for: frozenset[str] = frozenset()

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the new path, and the served key kept or left behind."""
        if self.served is not None:
            seen = RecordSecretDrift(
                self.served, None, Reason.MOVED, self.at, self.restart_grace_for
            )
            return replace(seen.apply(ledger), secret=self.secret)
        ledger = _retire_served_key(ledger, since=self.at, why=Reason.LEFT_BEHIND)
        return replace(ledger, secret=self.secret, foreign=None, vacant=None, put_back=None)


# --- retiring keys -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AbandonAttempt:
    """Abandon an attempt whose key certainly was never served, and release the claim.

    Attributes:
        nonce: the attempt's nonce.
        key: the retiring entry for the attempt's key, if a key was created.
        failure: the failure to record, if any.
    """

    audit_name: ClassVar[str] = "abandon"

    nonce: str
    key: RetiringKey | None = None
    failure: FailureRecord | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the nonce abandoned, no claim, and any failure and created key."""
        ledger = replace(
            ledger.with_abandoned_nonce(self.nonce),
            claim=None,
            failure=self.failure or ledger.failure,
        )
        return ledger.with_retiring_key(self.key) if self.key is not None else ledger


@dataclass(frozen=True, slots=True)
class AddRetiringKeys:
    """Start retiring keys that the ledger did not track, and release the claim.

    Attributes:
        keys: the new entries, each with a full grace period.
        failure: the failure to record, if any.
    """

    audit_name: ClassVar[str] = "retire_keys"

    keys: tuple[RetiringKey, ...]
    failure: FailureRecord | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the untracked keys retiring, no claim, and any new failure."""
        for key in self.keys:
            if not ledger.tracks_key(key.hash):
                ledger = ledger.with_retiring_key(key)
        return replace(ledger, claim=None, failure=self.failure or ledger.failure)


def _get_remaining_failure(ledger: Ledger, entry: RetiringKey | None) -> FailureRecord | None:
    """Return the failure that stays recorded after a key is disabled or deleted, or None.

    Such a step normally clears the failure and its backoff. It does not if it only cleaned up after
    a failed rotation, or if a leaked key is still served. It also stays if `entry` is None, which
    means that the key is not a retiring key.
    """
    serves_leaked_key = ledger.served is not None and ledger.served.compromised
    return ledger.failure if entry is None or entry.never_served or serves_leaked_key else None


@dataclass(frozen=True, slots=True)
class RecordKeyDisabled:
    """Record that a key is disabled, start its quarantine and release the claim."""

    audit_name: ClassVar[str] = "disabled"

    key: str
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with a retiring key in quarantine, no claim, and normally no failure.

        For the served key of a deactivated target, the result records that rotator disabled it.
        """
        failure = _get_remaining_failure(ledger, ledger.find_retiring_key(self.key))
        ledger = replace(ledger, claim=None, failure=failure)
        if is_disable_unconfirmed(ledger, self.key):
            ledger = ledger.with_extension(_UNCONFIRMED_DISABLE, None)
        served, paused = ledger.served, ledger.paused
        if paused is not None and served is not None and served.hash == self.key:
            paused = replace(paused, at=max(paused.at, self.at))
            served = replace(served, disable_claimed=True)
            ledger = replace(ledger, paused=paused, served=served, failure=None)
        ledger = _update_retiring_key(
            ledger, self.key, disabled_at=self.at, enabled_by_hand=False, **_CLEARED_GRACE_FIELDS
        )
        return prune_activity_times(ledger)


@dataclass(frozen=True, slots=True)
class ClearPendingDisable:
    """Clear the served key's `disable_claimed` flag, once no disable request can be in flight.

    From then on, a disable of the key counts as manual, and rotator does not undo it.
    """

    audit_name: ClassVar[str] = "no_longer_threatened"

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the flag cleared; unchanged if no key is served."""
        served = ledger.served
        return replace(ledger, served=replace(served, disable_claimed=False)) if served else ledger


def _add_deleted_spending(
    ledger: Ledger, spending: SpendingReading, *, counts_against_limit: bool
) -> Ledger:
    """Return the ledger with a deleted key's spending in `deleted_spending` or `uncounted`.

    The spending goes to `uncounted` if it was exempt from the limit. Exempt spending from before
    the current week and month no longer affects a periodic limit, so it is merged into
    `deleted_spending`, unless a lifetime limit could then count it.
    """
    counted, uncounted, now = ledger.deleted_spending, ledger.uncounted, spending.seen_at
    periods_start = min(
        get_limit_period_start("weekly", now), get_limit_period_start("monthly", now)
    )
    terms = ledger.served.terms if ledger.served is not None else None
    has_lifetime_limit = terms is not None and terms.limit is not None and terms.limit_reset is None
    may_merge = not (ledger.whole_life or has_lifetime_limit)
    if may_merge and uncounted is not None and uncounted.seen_at < periods_start:
        counted, uncounted = _add_readings(uncounted, counted), None
    if counts_against_limit:
        return replace(
            ledger, deleted_spending=_add_readings(counted, spending), uncounted=uncounted
        )
    return replace(ledger, deleted_spending=counted, uncounted=_add_readings(uncounted, spending))


def _add_readings(
    first: SpendingReading | None, second: SpendingReading | None
) -> SpendingReading | None:
    """Add two readings as of the later one's time. If either is None, return the other."""
    if first is None or second is None:
        return first or second
    # Keys are not always deleted in the order of their last readings. A sum with the earlier time
    # could appear to belong to a past period, and would then not count against the limit.
    return first + second if first.seen_at <= second.seen_at else second + first


@dataclass(frozen=True, slots=True)
class RecordKeyDeleted:
    """Record that a retiring key no longer exists at OpenRouter, and release the claim.

    A key that may have been served stays in `Ledger.deleted` for a while, so that it is recognized
    if it is written back into the secret.

    Attributes:
        key: the key's hash.
        spent: the key's last observed spending, if it was deleted outside rotator.
    """

    audit_name: ClassVar[str] = "removed"

    key: str
    spent: SpendingReading | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger without the retiring key, the claim and, normally, the failure.

        The key's spending is added to that of the deleted keys. If the key may have been served, it
        is remembered in `Ledger.deleted`, and unknown spending marks the history as incomplete.
        """
        entry = ledger.find_retiring_key(self.key)
        failure = _get_remaining_failure(ledger, entry)
        ledger = replace(ledger.without_retiring_key(self.key), claim=None, failure=failure)
        if entry is None:
            return ledger
        spent = entry.spending or self.spent
        if (unrecorded := ledger.subtract_recorded_spending(self.key, spent)) is not None:
            ledger = _add_deleted_spending(
                ledger, unrecorded, counts_against_limit=not entry.limit_kept
            )
        else:
            # A key that was written back after its deletion keeps its recorded spending.
            spent = ledger.find_deleted_key_spending(self.key)
        if entry.never_served:
            return ledger
        if spent is None:
            # The key was deleted outside rotator, and its spending is unknown.
            ledger = replace(ledger, whole_life=False)
        others = tuple(key for key in ledger.deleted if key.hash != self.key)
        entry = replace(
            entry, limit_kept=False, elsewhere=(), spending=spent, **_CLEARED_GRACE_FIELDS
        )
        return replace(ledger, deleted=_trim_deleted_keys(ledger, (*others, entry)))


def _trim_deleted_keys(ledger: Ledger, keys: tuple[RetiringKey, ...]) -> tuple[RetiringKey, ...]:
    """Return the latest `MAX_DELETED_KEYS` keys that rotator created, and as many imported keys.

    A key that was written back also stays while the ledger tracks it, because only its entry says
    how much of its spending is already counted.
    """
    tracked = {key.hash for key in ledger.list_tracked_keys()}
    created = [key for key in keys if key.minted_by_us][-MAX_DELETED_KEYS:]
    imported = [key for key in keys if not key.minted_by_us][-MAX_DELETED_KEYS:]
    return tuple(key for key in keys if key in created or key in imported or key.hash in tracked)


@dataclass(frozen=True, slots=True)
class MarkLeftBehind:
    """Exempt a retiring key from removal because it is still served, and release the claim.

    This happens when the key is at a path that is no longer configured.
    """

    audit_name: ClassVar[str] = "left_behind"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the retiring key marked as never to be removed, and no claim."""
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
    """Record the other secret fields that contain a key, in case they leave the configuration."""

    audit_name: ClassVar[str] = "held_elsewhere"

    key: str
    refs: tuple[SecretRef, ...]

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key's `elsewhere` replaced; unchanged for an untracked key."""
        served = ledger.served
        if served is not None and served.hash == self.key:
            return replace(ledger, served=replace(served, elsewhere=self.refs))
        return _update_retiring_key(ledger, self.key, elsewhere=self.refs)


@dataclass(frozen=True, slots=True)
class RestartGrace:
    """Restart the grace period of a key that may have been served again, and release the claim.

    The operator who rolled back wanted the key to work and may have enabled it. So an earlier
    disable is forgotten, and so is an earlier request for immediate removal, unless the key has
    leaked.

    Attributes:
        keeps_deadline: whether the cause is a write to the secret instead of a rollback. Such
            writes can repeat forever, so they do not postpone the drain deadline.
    """

    audit_name: ClassVar[str] = "grace_afresh"

    key: str
    at: datetime
    failure: FailureRecord | None = None
    keeps_deadline: bool = False

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key's grace period restarted, no claim, and any new failure.

        An earlier disable is forgotten. So is a pending immediate removal, unless the key leaked.
        """
        ledger = replace(ledger, claim=None, failure=self.failure or ledger.failure)
        entry = ledger.find_retiring_key(self.key)
        if entry is None:
            return ledger
        cancels_immediate_removal = entry.removal is RemovalMode.AT_ONCE and not entry.compromised
        first_since = _restart_grace(entry, self.at).first_since if self.keeps_deadline else None
        return ledger.with_retiring_key(
            replace(
                entry,
                since=self.at,
                first_since=first_since,
                why=Reason.MAYBE_SERVED if cancels_immediate_removal else entry.why,
                removal=RemovalMode.AFTER_GRACE if cancels_immediate_removal else entry.removal,
                never_served=False,
                quiet_since=None,
                disabled_at=None,
                enabled_by_hand=False,
            )
        )


# --- deactivation, hooks, limits and operator commands -------------------------------------------


@dataclass(frozen=True, slots=True)
class SetDeactivation:
    """Deactivate the target, or reactivate it. Only a reactivation clears a lock.

    Attributes:
        deactivation: the new deactivation, or None to let the keys work again.
        already_disabled: hashes of keys that rotator disabled for this deactivation before it could
            write the ledger. Unless that is recorded, the served key would look manually disabled,
            and a resume would not enable it.
    """

    audit_name: ClassVar[str] = "paused"

    deactivation: Deactivation | None
    already_disabled: frozenset[str] = frozenset()

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the deactivation set or cleared. A replacement keeps the lock.

        A served key that is in `already_disabled` is recorded as disabled by rotator.
        """
        if ledger.served is not None and ledger.served.hash in self.already_disabled:
            ledger = replace(ledger, served=replace(ledger.served, disable_claimed=True))
        deactivation, previous = self.deactivation, ledger.paused
        # Keep the lock, which another process may have set since this edit was built.
        if deactivation is not None and previous is not None and previous.locked:
            deactivation = replace(deactivation, locked=True)
        if deactivation is None:
            ledger = ledger.with_extension(_UNCONFIRMED_DISABLE, None)
        return replace(ledger, paused=deactivation)


@dataclass(frozen=True, slots=True)
class RecordDelivery:
    """Record that a served key was delivered, and clear the failure of an earlier attempt.

    Attributes:
        key: the key's hash.
        at: when the application got the key, if it could not have read it from the secret before.
            The grace period of the key that it replaces then counts from this time.
    """

    audit_name: ClassVar[str] = "announced"

    key: str
    at: datetime | None = None

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key recorded as announced, and a hook's failure cleared."""
        # A repeated delivery replaces no key, and must not make a late use look timely.
        delivered_before = ledger.find_retiring_key(ledger.announced or "")
        if self.at is not None and delivered_before is not None:
            # The two differ after a rotation whose delivery never succeeded.
            for entry in (delivered_before, ledger.find_last_retired_key()):
                if entry is not None and entry.is_awaiting_disable and entry.since < self.at:
                    ledger = ledger.with_retiring_key(
                        replace(entry, since=self.at, quiet_since=None, first_since=None)
                    )
        return replace(_clear_hook_failure(ledger), announced=self.key)


@dataclass(frozen=True, slots=True)
class RepeatDelivery:
    """Make the served key's delivery pending again.

    Attributes:
        ends_backoff: whether to forget that the last attempt failed, so that the next starts now.
    """

    audit_name: ClassVar[str] = "deliver_again"

    ends_backoff: bool = False

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with a pending delivery."""
        if self.ends_backoff:
            ledger = _clear_hook_failure(ledger)
        return ledger if ledger.is_delivery_pending else replace(ledger, announced="")


def _clear_hook_failure(ledger: Ledger) -> Ledger:
    """Return the ledger without its failure, if that is the failure of a hook or a file update."""
    hook_failed = ledger.failure is not None and ledger.failure.reason is Reason.HOOK_FAILED
    return replace(ledger, failure=None) if hook_failed else ledger


@dataclass(frozen=True, slots=True)
class RecordAttachments:
    """Record the served key's attachments and guardrail. Does nothing if another key is served.

    This follows attaching a key that had to be published first, or applying a newly configured
    guardrail.

    Attributes:
        is_pending: the change is about to begin, and the key counts as unguarded until it is
            complete.
    """

    audit_name: ClassVar[str] = "guarded"

    key: str
    attachments: tuple[Attachment, ...] = ()
    guardrail: str | None = None
    is_pending: bool = False

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the attachments; unchanged if the key is no longer served.

        Unless they are pending, this also clears a failure to attach the key.
        """
        served, failure = ledger.served, ledger.failure
        if served is None or served.hash != self.key:
            return ledger
        resolves_failure = (
            failure is not None and failure.reason is Reason.UNGUARDED and not self.is_pending
        )
        served = replace(
            served, attached=self.attachments, guardrail=self.guardrail, unguarded=self.is_pending
        )
        return replace(ledger, served=served, failure=None if resolves_failure else failure)


@dataclass(frozen=True, slots=True)
class RecordLimitWarning:
    """Record a warning that the target is approaching or has reached its limit."""

    audit_name: ClassVar[str] = "warned"

    warning: LimitWarning

    def apply(self, ledger: Ledger) -> Ledger:
        """Return a copy of the ledger with the warning as `warned`."""
        return replace(ledger, warned=self.warning)


@dataclass(frozen=True, slots=True)
class RecordByokWarning:
    """Record a warning that credits plus BYOK spending exceeded a limit that excludes BYOK."""

    audit_name: ClassVar[str] = "byok_warned"

    warning: LimitWarning

    def apply(self, ledger: Ledger) -> Ledger:
        """Return a copy of the ledger with the warning as `byok_warned`."""
        return replace(ledger, byok_warned=self.warning)


@dataclass(frozen=True, slots=True)
class RecordKeyTerms:
    """Record that the served key's own limit was changed at OpenRouter."""

    audit_name: ClassVar[str] = "terms_seen"

    key: str
    terms: KeyTerms

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key's new terms; unchanged if the key is no longer served."""
        if ledger.served is None or ledger.served.hash != self.key:
            return ledger
        return replace(ledger, served=replace(ledger.served, terms=self.terms))


@dataclass(frozen=True, slots=True)
class MarkLostLimitReported:
    """Record that the lost limit was reported, so that it is reported only once."""

    audit_name: ClassVar[str] = "report_lost_limit"

    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the time of the report; unchanged if it has no lost limit."""
        if ledger.lost_limit is None:
            return ledger
        return replace(ledger, lost_limit=replace(ledger.lost_limit, reported_at=self.at))


@dataclass(frozen=True, slots=True)
class ForceRetireKeys:
    """Mark retiring keys for immediate removal at an operator's request, even if they are in use.

    A key that was re-enabled manually is disabled again, and its quarantine restarts.
    """

    audit_name: ClassVar[str] = "retire"

    keys: frozenset[str]

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the keys marked for immediate removal.

        A manually enabled key counts as not disabled.
        """
        for entry in ledger.retiring:
            if entry.hash in self.keys:
                retired = replace(
                    entry,
                    why=Reason.RETIRED,
                    removal=RemovalMode.AT_ONCE,
                    never_served=False,  # a hold would block the removal of a never-served key
                    enabled_by_hand=False,
                    disabled_at=None if entry.enabled_by_hand else entry.disabled_at,
                    **_CLEARED_GRACE_FIELDS,
                )
                ledger = ledger.with_retiring_key(retired)
        return ledger


@dataclass(frozen=True, slots=True)
class AdoptServedKey:
    """Adopt the served key at an operator's request: the schedule counts its age from `at`."""

    audit_name: ClassVar[str] = "adopt"

    key: str
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key's schedule starting at `at`; unchanged if not served."""
        if ledger.served is None or ledger.served.hash != self.key:
            return ledger  # the key was replaced concurrently
        return replace(ledger, served=replace(ledger.served, due_from=self.at))
