"""Brings a ledger from a backup up to date, before the planner sees it.

The planner trusts a ledger's record of what rotator has disabled. On a restored ledger, it would
therefore give a new key to a customer who has ended since, let a rollback enable a leaked key, and
deliver an old key over a newer one. The only evidence of what happened after the backup is the
account's keys, and the keys that applications have.

`decide_restore` chooses how a target continues, and `rebuild_ledger` records that with ordinary
ledger fields, so that any process can finish the work.
"""

from collections.abc import Iterable, Mapping
from copy import replace
from datetime import UTC, datetime
from enum import Enum, auto

from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.ledger import edits
from rotator.core.ledger.model import (
    Deactivation,
    Hold,
    Ledger,
    RemovalMode,
    RetiringKey,
    ServedKey,
)
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import build_empty_ledger
from rotator.core.planner.key_records import (
    build_adopted_key,
    build_restored_key,
    build_retiring_key,
    build_served_key,
)
from rotator.core.reasons import Reason
from rotator.core.rules.known_files import select_delivery_files
from rotator.core.scheduling.schedule import get_rotation_period
from rotator.core.target import AccessState, OnDisabledAction
from rotator.structs import Frozen

_HOLD_EXPLANATION = "its key was disabled outside rotator when the store was restored"

_UNKNOWN_TIME = datetime.min.replace(tzinfo=UTC)


class RestoreAction(Enum):
    """How a target continues after a restore."""

    KEEP = auto()
    """It serves a working key."""
    REPLACE = auto()
    """It needs a new key, because its current key is invalid or its value is lost."""
    WAIT = auto()
    """Its access may have been revoked, so it gets no key until an operator decides."""
    LEAVE = auto()
    """It continues as it would without a restore, for example because it is suspended."""


class RestoreDecision(Frozen):
    """How a target continues, and what its secret must contain.

    Attributes:
        key: for `KEEP`, the SHA-256 of the key to serve.
        empties_field: whether to remove the key from the secret. The next key then inherits its
            limit and attachments from the newest key, and not from the key in the backup.
    """

    action: RestoreAction
    key: str | None = None
    empties_field: bool = False


class RestoreEvidence(Frozen):
    """What is known about a target's present, in addition to its snapshot.

    Attributes:
        keys: by hash, the existing keys that have the target's marker, or are in its ledger, its
            secret or its `files` and belong to no other target.
        has_file: whether the secret's file survived, so that the snapshot has its current value.
        damaged_file: the SHA-256 of each key in a surviving file that could not be imported.
        deleted: the SHA-256 of each unknown key in the secret or in `files` that no longer exists.
        will_reactivate: whether the customer's settings schedule a return to the active state.
    """

    keys: Mapping[str, IssuedKey]
    has_file: bool = False
    damaged_file: frozenset[str] = frozenset()
    deleted: frozenset[str] = frozenset()
    will_reactivate: bool = False


class _Target:
    """Queries over a target's snapshot and evidence.

    Attributes:
        ledger: the backup's ledger, or an empty one.
        field: the hash of the key in the secret, or None.
        copies: the hashes of the keys in the target's `files`, and in a damaged file of the store.
        records: by hash, the keys that the backup knows.
        keys: the existing keys, except those of attempts that certainly published nothing.
    """

    def __init__(self, snapshot: Snapshot, evidence: RestoreEvidence) -> None:
        ledger = snapshot.observed_ledger.ledger or build_empty_ledger(snapshot)
        if ledger.secret != snapshot.target.secret:
            ledger = edits.RecordPathChange(snapshot.target.secret, snapshot.latest_now).apply(
                ledger
            )
        self.snapshot = snapshot
        self.evidence = evidence
        self.ledger = ledger
        self.records = {key.hash: key for key in (*ledger.deleted, *ledger.list_tracked_keys())}
        value = snapshot.secret.value
        self.field = self.to_hash(value.sha256) if value and value.sha256 else None
        files = (file.digests for file in select_delivery_files(snapshot.files))
        self.copies = sorted(map(self.to_hash, evidence.damaged_file.union(*files)))
        self.keys = {key.hash: key for key in evidence.keys.values() if self._may_be_served(key)}

    def _may_be_served(self, key: IssuedKey) -> bool:
        if (entry := self.ledger.find_retiring_key(key.hash)) is not None:
            return not entry.never_served
        marker = self.snapshot.find_own_marker(key)
        return marker is None or not self.ledger.has_abandoned_unserved(marker.nonce)

    def to_hash(self, digest: str) -> str:
        """Return the hash of the key whose value has this SHA-256. They are normally equal."""
        return next(
            (key.hash for key in self.records.values() if key.value_sha256 == digest), digest
        )

    def to_digest(self, key_hash: str) -> str:
        record = self.records.get(key_hash)
        return key_hash if record is None else record.value_sha256

    def works(self, key_hash: str | None) -> bool:
        key = self.keys.get(key_hash or "")
        return find_invalid_reason(key, self.snapshot.earliest_now) is None

    def can_serve(self, key_hash: str | None) -> bool:
        """Return whether a key works, and the backup has not marked it as leaked."""
        record = self.records.get(key_hash or "")
        return self.works(key_hash) and not (record is not None and record.compromised)

    def age_order(self, key_hash: str | None) -> tuple[bool, datetime]:
        """Return a sort key that is greater for a newer key.

        A key of the target that the backup does not know was created after it, whatever the clocks
        say.
        """
        key = self.keys.get(key_hash or "")
        record = self.records.get(key_hash or "")
        created_at = key.created_at if key else record.created_at if record else None
        return key is not None and record is None, created_at or _UNKNOWN_TIME

    def list_newer(self, key_hash: str | None) -> list[str]:
        """Return the hashes of the existing keys that are newer than a key."""
        order = self.age_order(key_hash)
        return [other for other in self.keys if self.age_order(other) > order]

    @property
    def is_pushed(self) -> bool:
        """Whether a hook sends the key to a place from which rotator cannot read it back."""
        return any(hook.is_push for hook in self.snapshot.hooks)

    @property
    def has_foreign_value(self) -> bool:
        """Whether the secret has a value that is not, and never was, a key of the account."""
        known = (self.keys, self.records, self.evidence.deleted)
        return self.field is not None and not any(self.field in hashes for hashes in known)


def decide_restore(snapshot: Snapshot, evidence: RestoreEvidence) -> RestoreDecision:
    """Return how a configured target continues. The snapshot must have the secret's value."""
    target = _Target(snapshot, evidence)
    kept = None if target.has_foreign_value else _find_key_to_keep(target)
    if kept is not None and not _may_have_lost_newer_key(target, kept):
        return RestoreDecision(RestoreAction.KEEP, target.to_digest(kept))
    action = RestoreAction.REPLACE if kept is not None else _decide_without_key(target)
    if action is RestoreAction.REPLACE and target.has_foreign_value:
        return RestoreDecision(RestoreAction.LEAVE)
    return RestoreDecision(action, empties_field=_should_empty_field(target))


def _find_key_to_keep(target: _Target) -> str | None:
    """Return the newest working key that an application has, or else the backup's, or None."""
    candidates = [key for key in target.copies if target.can_serve(key)]
    # If the backup's key had been delivered, an older key in a file is from a later rollback.
    is_outdated = (
        bool(candidates) and not target.evidence.has_file and not target.ledger.is_delivery_pending
    )
    if target.field is not None and target.can_serve(target.field) and not is_outdated:
        candidates.append(target.field)
    return max(candidates, key=target.age_order, default=None)


def _may_have_lost_newer_key(target: _Target, kept: str) -> bool:
    """Return whether an application may use a newer key than `kept`, whose value is lost.

    Serving `kept` would then move that application back to an older key, or leave it with a key
    that is about to be retired.
    """
    newer = target.list_newer(kept)
    has_unreadable_file = any(file.problem for file in select_delivery_files(target.snapshot.files))
    if (target.is_pushed or has_unreadable_file) and any(map(target.works, newer)):
        return True
    is_confirmed = kept in target.copies or (target.evidence.has_file and kept == target.field)
    return not is_confirmed and any(key not in target.records for key in newer)


def _decide_without_key(target: _Target) -> RestoreAction:
    """Return how a target continues that has no working key whose value is known."""
    snapshot = target.snapshot
    deactivation = target.ledger.deactivation
    newest = target.keys.get(max(target.keys, key=target.age_order, default=""))
    is_disabled = newest is not None and newest.disabled
    is_served_key_disabled = target.evidence.has_file and newest and newest.hash == target.field
    if any(map(target.works, target.keys)) and not (is_disabled and is_served_key_disabled):
        return RestoreAction.REPLACE
    if snapshot.access is not AccessState.ACTIVE and not target.evidence.will_reactivate:
        return RestoreAction.LEAVE
    if newest is not None and not is_disabled:  # It has expired, which may be meant to end access.
        record = target.records.get(newest.hash)
        is_routine = record is None or (record.created_by_rotator and not record.temporary)
        return RestoreAction.REPLACE if is_routine else RestoreAction.LEAVE
    if snapshot.target.is_customer:
        return RestoreAction.WAIT
    if not is_disabled:
        return (
            RestoreAction.REPLACE if target.ledger.served or target.field else RestoreAction.LEAVE
        )
    # rotator disables a target's newest key only for an exhausted limit, or in a leak response.
    assert newest is not None
    record = target.records.get(newest.hash)
    if deactivation is not None and record is not None:
        return RestoreAction.LEAVE
    is_known_leak = record is not None and record.compromised
    waits = snapshot.target.policy.on_disabled is OnDisabledAction.HOLD and not is_known_leak
    return RestoreAction.WAIT if waits else RestoreAction.REPLACE


def _should_empty_field(target: _Target) -> bool:
    """Return whether a newer key than the one in the secret should be the next key's predecessor.

    The field stays if an application may be using its key, or if it has text around the key.
    """
    value = target.snapshot.secret.value
    if value is None or target.field is None or target.has_foreign_value:
        return False
    if value.has_surrounding_text or (target.evidence.has_file and target.works(target.field)):
        return False
    return any(key not in target.records for key in target.list_newer(target.field))


def rebuild_ledger(
    snapshot: Snapshot, evidence: RestoreEvidence, decision: RestoreDecision, operator: str
) -> Ledger | None:
    """Return the ledger that carries out a decision, or None if the planner should create it.

    The snapshot must show the secret as the decision requires it.
    """
    target = _Target(snapshot, evidence)
    backup = target.ledger
    now = snapshot.latest_now
    if snapshot.observed_ledger.ledger is None and decision.action is RestoreAction.LEAVE:
        return None
    # The claim's holder has long finished, and failures and findings are about the past.
    ledger = replace(backup, claim=None, failure=None, unexplained=(), unread_since=None)
    served = _build_served_key(target, decision)
    is_replaced = backup.served is not None and (
        served is None or served.hash != backup.served.hash
    )
    if is_replaced or not evidence.has_file:
        ledger = _restart_grace_periods(target, ledger)
    ledger = edits.RecordSecretDrift(
        served, backup.foreign if served is None else None, Reason.SUPERSEDED, now
    ).apply(ledger)
    ledger = _add_newer_keys(target, ledger)
    if backup.served is not None and backup.served.hash not in target.keys:
        # Keys are deleted in order, so later keys may be gone too, with unknown spending.
        ledger = replace(ledger, has_complete_spending=False)
    ledger = _record_deleted_keys(target, mark_disabled_keys(ledger, evidence.keys, now))
    if decision.action is RestoreAction.WAIT and snapshot.target.is_customer:
        ledger = suspend_with_lock(ledger, operator, now)
    elif decision.action is RestoreAction.WAIT:
        ledger = replace(ledger, hold=Hold(Reason.HELD, _HOLD_EXPLANATION, operator, now))
    return replace(ledger, delivered_key=_choose_delivered_key(target, decision, served))


def suspend_with_lock(ledger: Ledger, operator: str, now: datetime) -> Ledger:
    """Return a customer's ledger with a suspension that only an operator can end."""
    suspension = Deactivation(Reason.SUSPENDED, now, operator, locked=True)
    return edits.SetDeactivation(suspension).apply(ledger)


def has_lost_access(ledger: Ledger, keys: Iterable[IssuedKey], now: datetime) -> bool:
    """Return whether a ledger grants access, although none of the target's existing keys works."""
    has_access = any(find_invalid_reason(key, now) is None for key in keys)
    return ledger.served is not None and not ledger.is_suspended_or_ended() and not has_access


def mark_disabled_keys(ledger: Ledger, keys: Mapping[str, IssuedKey], now: datetime) -> Ledger:
    """Return the ledger with every key marked as leaked that `keys` shows to be disabled.

    That includes a key that was already disabled in the backup, because reporting it as leaked
    afterwards would have left no trace at OpenRouter.
    """
    disabled = {key.hash for key in keys.values() if key.disabled}
    served = ledger.served
    if served is not None and served.hash in disabled and not served.borrowed:
        # With `disable_claimed`, its replacement respects a hold, and is exempt from `max_dead`.
        ledger = replace(ledger, served=replace(served, compromised=True, disable_claimed=True))
    for entry in ledger.retiring:
        if entry.hash in disabled and not entry.never_served:
            ledger = ledger.with_retiring_key(
                replace(
                    entry,
                    compromised=True,
                    disabled_at=entry.disabled_at or now,
                    enabled_by_hand=False,
                    first_since=None,
                    secret_recreated=False,
                )
            )
    return ledger


def _build_served_key(target: _Target, decision: RestoreDecision) -> ServedKey | None:
    """Return the record of the key in the secret, or None if the secret has no key of the target."""
    snapshot = target.snapshot
    previous = target.ledger.served
    if target.field is None or target.has_foreign_value:
        return None
    record = target.records.get(target.field)
    key = target.keys.get(target.field)
    if isinstance(record, ServedKey):
        served = record
    elif isinstance(record, RetiringKey):
        served = build_restored_key(snapshot, record)
    elif key is not None:
        served = build_adopted_key(snapshot, key)
        if served.created_by_rotator and previous is not None:
            # A rotation has copied the attachments.
            served = replace(served, attached=previous.attached, guardrail=previous.guardrail)
    elif previous is not None:  # Nothing is known about a deleted key but what it inherited.
        served = replace(previous, hash=target.field, value_sha256=target.field)
    else:
        served = build_served_key(snapshot, IssuedKey(target.field, "", True, limits_known=False))
    served = replace(
        served,
        secret_version=snapshot.secret.version,
        secret_created_time=snapshot.secret.created_time,
    )
    if key is None:  # With a removal claim, its replacement is exempt from `max_dead`.
        return replace(served, delete_claimed=True)
    if decision.action is RestoreAction.REPLACE:  # Due now, in case the restore is interrupted.
        due_from = snapshot.earliest_now - get_rotation_period(snapshot.target.policy)
        return replace(served, due_from=min(served.due_from, due_from))
    return served


def _restart_grace_periods(target: _Target, ledger: Ledger) -> Ledger:
    """Return the ledger with a new grace period for each old key that still works.

    A rollback may have served such a key after the backup.
    """
    for entry in ledger.retiring:
        if entry.removal is RemovalMode.AFTER_GRACE and target.works(entry.hash):
            ledger = edits.RestartGrace(entry.hash, target.snapshot.latest_now).apply(ledger)
    return ledger


def _add_newer_keys(target: _Target, ledger: Ledger) -> Ledger:
    """Return the ledger with the keys that it does not track as retiring, with a full grace period."""
    snapshot = target.snapshot
    previous = target.ledger.served
    for key in target.keys.values():
        if ledger.tracks_key(key.hash) or snapshot.find_own_marker(key) is None:
            continue
        entry = build_retiring_key(
            key, ledger.secret, since=snapshot.latest_now, why=Reason.ORPHANED
        )
        if previous is not None:
            entry = replace(
                entry, attached=previous.attached, passes_on_lifetime=previous.passes_on_lifetime
            )
        ledger = ledger.with_retiring_key(entry)
    return ledger


def _record_deleted_keys(target: _Target, ledger: Ledger) -> Ledger:
    """Return the ledger with the keys that no longer exist recorded as deleted.

    That includes an unknown key that is alone in one of the `files`, so that the file is repaired.
    """
    snapshot = target.snapshot
    now = target.snapshot.latest_now
    for digest in _list_only_keys(file.digests for file in select_delivery_files(snapshot.files)):
        if digest in target.evidence.deleted and not ledger.tracks_key(digest):
            key = IssuedKey(digest, "", True, limits_known=False)
            entry = build_retiring_key(key, ledger.secret, since=now, why=Reason.ORPHANED)
            ledger = edits.RecordKeyDeleted(digest).apply(ledger.with_retiring_key(entry))
    # Without a served key, the next key inherits its limit from the last retired key.
    predecessor = ledger.find_last_retired_key() if ledger.served is None else None
    if predecessor is not None and any(key not in target.records for key in target.keys):
        predecessor = None
    for entry in ledger.retiring:
        if entry.hash not in target.evidence.keys and entry is not predecessor:
            spent = snapshot.last_spending.get(entry.hash)
            ledger = edits.RecordKeyDeleted(entry.hash, spent).apply(ledger)
    return ledger


def _list_only_keys(files: Iterable[frozenset[str]]) -> list[str]:
    """Return the digest from each file that contains exactly one key."""
    return [digest for digests in files if len(digests) == 1 for digest in digests]


def _choose_delivered_key(
    target: _Target, decision: RestoreDecision, served: ServedKey | None
) -> str | None:
    """Return the ledger's `delivered_key`, which decides whether the served key is delivered."""
    backup = target.ledger
    if served is None:
        return ""
    if decision.action is not RestoreAction.KEEP:
        return served.hash  # This key must not reach an application. Its successor will.
    if backup.served is not None and backup.served.hash == served.hash:
        # A rollback after the backup may have pushed an old key, which is about to be retired.
        has_other_keys = any(target.works(key) for key in target.keys if key != served.hash)
        may_be_behind = target.is_pushed and has_other_keys and not target.evidence.has_file
        return "" if may_be_behind else backup.delivered_key
    # The backup does not show whether this key's delivery succeeded. Only spending proves that an
    # application has switched to the key. Otherwise it is delivered again.
    files = select_delivery_files(target.snapshot.files)
    is_in_files = all(served.value_sha256 in file.digests for file in files)
    is_imported = not served.created_by_rotator and backup.served is None
    is_used = bool(target.keys[served.hash].usage) and not target.is_pushed
    return served.hash if is_in_files and (is_used or is_imported) else ""
