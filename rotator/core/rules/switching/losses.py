"""Recognizes that an application may have lost the old key that it still uses.

Losing a *needed* key outside rotator is an outage. `is_awaiting_switch` is too weak for that page:
it includes abandoned applications and keys that never spent, and it ends when rotator records that
the key was disabled or deleted.

If rotator itself disables the key, the `not_switched` finding ends when the outage begins. An
incident follows it, and not another finding, because the key's last user may have been a thief.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from rotator.core.formatting import short_hash
from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, RemovalMode, RetiringKey
from rotator.core.model.actions import Action, DisableOldKey, Finding, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.old_keys import apply_observed_reading, get_retirement_policy
from rotator.core.rules.shared_keys import check_key_used_elsewhere
from rotator.core.rules.spending_readings import (
    READINGS_PER_WAIT,
    apply_reading,
    is_idleness_expected,
    is_unreported,
    mark_reported,
)
from rotator.core.rules.switching.evidence import (
    LATE_USE_REPORTED_FOR,
    has_any_newer_key_spent,
    was_kept,
    was_used_late,
)
from rotator.core.spending.limits import get_key_spending
from rotator.core.target import AccessState

_NEEDED_FOR = timedelta(days=2)
"""For how long after its last use an old key counts as needed. This outlasts a daily job's pause."""

_MIN_SUCCESSOR_IDLE = timedelta(hours=6)
_MAX_SUCCESSOR_IDLE = timedelta(hours=48)


def list_needed_old_keys(snapshot: Snapshot) -> Iterator[RetiringKey]:
    """Yield each needed key with its latest observed use, whether or not the key still works."""
    if snapshot.target.is_customer:
        return  # saves work, because a customer's key is never used late
    for entry in (*snapshot.ledger.retiring, *snapshot.ledger.deleted):
        current = apply_observed_reading(snapshot, entry)
        if is_needed(snapshot, current):
            yield current


def is_needed(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether an old key was used late and recently, while no newer key has spent.

    A key that rotator has revoked does not count, because `check_cut_off` reports that.
    """
    # With only free models, no spending could ever prove the switch.
    if not entry.usage or entry.last_used_at is None or snapshot.find_served_key() is None:
        return False
    # A deleted key has only the ledger's reading, which lags behind its real last use.
    lag = (entry.last_used_at - entry.since) / READINGS_PER_WAIT
    if snapshot.now - entry.last_used_at > _NEEDED_FOR + lag:
        return False
    records = (entry, *(peer.key for peer in snapshot.peer_entries.get(entry.hash, ())))
    if any(isinstance(record, RetiringKey) and _is_revoked(record) for record in records):
        return False
    if check_key_used_elsewhere(snapshot, entry):
        return False  # The use may have been another application's.
    is_late = was_used_late(snapshot, entry, get_retirement_policy(snapshot))
    return is_late and not has_any_newer_key_spent(snapshot, entry)


def _is_revoked(entry: RetiringKey) -> bool:
    """Return whether rotator has stopped a key, or an operator has ended its routine retirement."""
    if entry.removal is not RemovalMode.AFTER_GRACE:
        return True
    # rotator also disables a key soon after its expiry, which does not end the outage.
    had_expired = entry.expires_at and entry.disabled_at and entry.expires_at <= entry.disabled_at
    return entry.disable_claimed and not had_expired


def find_key_disabled_in_use(snapshot: Snapshot, action: Action) -> RetiringKey | None:
    """Return the old key that an action disables, if the key was used late within the last day."""
    if snapshot.access is not AccessState.ACTIVE or not snapshot.target.is_configured:
        return None
    entry = _find_disabled_key(snapshot, action)
    if entry is None or (key := snapshot.find_key(entry.hash)) is None:
        return None
    policy = get_retirement_policy(snapshot)
    entry = apply_reading(entry, key, policy, snapshot.latest_now)
    # A revocation cuts the grace period short, so the application cannot switch by its end.
    was_used = was_kept if snapshot.now < entry.since + policy.grace else was_used_late
    is_recent = entry.last_used_at and snapshot.now - entry.last_used_at <= LATE_USE_REPORTED_FOR
    return entry if is_recent and was_used(snapshot, entry, policy) else None


def _find_disabled_key(snapshot: Snapshot, action: Action) -> RetiringKey | None:
    match action:
        case DisableOldKey(claim):
            return snapshot.ledger.find_retiring_key(claim.key or "")
        case UpdateLedger(edits.RecordKeyDisabled(key_hash)):
            # After a crash or a lost response, a later plan finds that the request took effect.
            entry = snapshot.ledger.find_retiring_key(key_hash)
            return entry if entry is not None and entry.disable_claimed else None
    return None


def check_cut_off(snapshot: Snapshot, entry: RetiringKey) -> Finding | None:
    """Return the incident for a key that was disabled in use, unless a newer key has spent."""
    if has_any_newer_key_spent(snapshot, entry):
        return None
    detail = (
        f"The old key {short_hash(entry.hash)} was disabled. The key was last used at "
        f"{entry.last_used_at:%Y-%m-%d %H:%M} UTC. If that was your application, its requests fail "
        "until it loads the new key."
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def check_unused_successor(snapshot: Snapshot) -> Finding | None:
    """Return the incident for a served key that was revoked in use, if no newer key has spent.

    Such a key cannot be used late. Only spending counts, because a rejected request or rotator's own
    test may move `last_used_at`. The resync's listing has the figures, so this needs no request.
    """
    served = snapshot.find_served_key()
    if served is None or snapshot.listing is None or not snapshot.target.is_configured:
        return None
    ledger = snapshot.ledger
    old_keys = (*ledger.retiring, *ledger.deleted)
    entry = next((key for key in old_keys if is_unreported(ledger, key.hash)), None)
    if entry is None or snapshot.is_key_valid(entry.hash) or is_idleness_expected(snapshot, entry):
        return None
    idle = min(snapshot.listing.started_at, snapshot.earliest_now) - entry.since
    if not _MIN_SUCCESSOR_IDLE <= idle <= _MAX_SUCCESSOR_IDLE:
        return None
    newer = (get_key_spending(snapshot, key) for key in old_keys if key.since > entry.since)
    if served.usage != 0 or any(spent and (spent.credits + spent.byok).total for spent in newer):
        return None
    detail = (
        f"The old key {short_hash(entry.hash)} had recently spent when it was revoked, but no newer "
        f"key has spent since {entry.since:%Y-%m-%d %H:%M} UTC. If the application is running, its "
        f"requests may fail. Check that it has loaded the new key {short_hash(served.hash)}."
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def build_reported_edit(ledger: Ledger | None, key_hash: str | None) -> edits.SetFields | None:
    """Return the edit after which `check_unused_successor` ignores a key, if one is needed now."""
    if ledger is None or ledger.claim is not None or not is_unreported(ledger, key_hash):
        return None
    return edits.SetFields("look", {"extensions": mark_reported(ledger, key_hash).extensions})
