"""Finds the old keys that an application still depends on, so that losing one is an outage.

`is_awaiting_switch` is too weak for a page: it includes abandoned applications and keys that never
spent, and it ends when rotator records that the key was disabled or deleted.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from rotator.core.ledger.model import RemovalMode, RetiringKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.rules.cut_off import has_any_newer_key_spent
from rotator.core.rules.old_keys import get_retirement_policy
from rotator.core.rules.shared_keys import check_key_used_elsewhere
from rotator.core.rules.spending_readings import READINGS_PER_WAIT, apply_reading
from rotator.core.rules.switching import was_used_late

_NEEDED_FOR = timedelta(days=2)
"""For how long after its last use an old key counts as needed. This outlasts a daily job's pause."""


def list_needed_old_keys(snapshot: Snapshot) -> Iterator[RetiringKey]:
    """Yield each needed key with its latest observed use, whether or not the key still works."""
    if snapshot.target.is_customer:
        return  # saves work, because a customer's key is never used late
    for entry in (*snapshot.ledger.retiring, *snapshot.ledger.deleted):
        current = entry
        if key := snapshot.find_key(entry.hash):
            current = apply_reading(
                entry, key, get_retirement_policy(snapshot), snapshot.latest_now
            )
        if is_needed(snapshot, current):
            yield current


def is_needed(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether an old key was used late and recently, while no newer key has spent.

    A key that rotator has revoked does not count, because `cut_off` reports that.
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
