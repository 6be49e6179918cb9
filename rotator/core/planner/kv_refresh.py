"""What Vault is going to delete by itself is written again before, unchanged.

A secret or its engine may say `delete_version_after`: then applications would lose a key that still
works, and rotator its ledger.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import FenceSecret, Plan, UpdateLedger
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION, Snapshot
from rotator.core.planner.claims import build_claim
from rotator.core.reasons import Reason

_REFRESH_AT_LIFETIME_FRACTION = 0.75
"""The share of its life after which a version is written again. Each write pushes out an old
version, which a rollback may need."""


def compute_refresh_time(
    created_time: datetime | None, deletion_time: datetime | None
) -> datetime | None:
    """Return when a version should be written again, by Vault's clock, or None for never."""
    if created_time is None or deletion_time is None:
        return None
    return created_time + (deletion_time - created_time) * _REFRESH_AT_LIFETIME_FRACTION


def was_auto_deleted(created_time: datetime | None, deletion_time: datetime | None) -> bool:
    """Tell whether Vault deleted a version because of its age: then it lived for whole seconds."""
    if created_time is None or deletion_time is None:
        return False
    return not (deletion_time - created_time).microseconds


def add_kv_refresh(snapshot: Snapshot, chosen: Plan) -> Plan:
    """Let a target with nothing else to do write again what Vault is going to delete."""
    busy = chosen.action is not None or chosen.needs or snapshot.claim is not None
    if busy or snapshot.observed_ledger.ledger is None or snapshot.request is not None:
        return chosen
    stored, secret = snapshot.observed_ledger, snapshot.secret
    at = (
        compute_refresh_time(secret.created_time, secret.deletion_time)
        if _holds_active_served_key(snapshot)
        else None
    )
    if at is not None and at <= snapshot.vault_now:
        # The second release does not know the new reason, and would call the ledger damaged.
        claim = build_claim(snapshot, ClaimKind.FENCE, Reason.VALUE_MOVED)
        return replace(
            chosen, reason=Reason.VERSION_ENDS, action=FenceSecret(claim, edits.ReleaseClaim())
        )
    ledger_at = compute_refresh_time(stored.created_time, stored.deletion_time)
    if ledger_at is not None and ledger_at <= snapshot.vault_now:
        return replace(
            chosen, reason=Reason.VERSION_ENDS, action=UpdateLedger(edits.REWRITE_UNCHANGED)
        )
    waits = [each - snapshot.vault_now for each in (at, ledger_at) if each is not None]
    wakes = [snapshot.now + each + VAULT_CLOCK_RESOLUTION for each in waits]
    wakes += [chosen.wake_at] if chosen.wake_at is not None else []
    return replace(chosen, wake_at=min(wakes, default=None))


def _holds_active_served_key(snapshot: Snapshot) -> bool:
    """Tell whether the secret holds what rotator serves, and shall go on to."""
    ledger = snapshot.ledger
    served = snapshot.target.is_configured and ledger.served is not None and ledger.paused is None
    return served and snapshot.secret.live and not snapshot.has_version_changed()
