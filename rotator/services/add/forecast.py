"""Predicts a target's next rotation, before the target has a ledger."""

from __future__ import annotations

from datetime import datetime

from rotator.config import Config
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import ServedKey
from rotator.core.model.expiry import compute_renewal_time
from rotator.core.reasons import Reason
from rotator.core.scheduling.schedule import compute_scheduled_rotation
from rotator.core.target import Target
from rotator.services.add.model import TargetPlan
from rotator.services.add.ownership import Inventory


def predict_rotation(
    plan: TargetPlan, target: Target, config: Config, inventory: Inventory
) -> datetime | None:
    """Return when a target is next rotated, or None if it is on hold or has a problem."""
    now, stored = inventory.now, inventory.store.targets.get(plan.name)
    ledger = stored.ledger if stored is not None else None
    if plan.problem or (ledger is not None and ledger.hold is not None):
        return None

    def schedule(due_from: datetime, first_seen: datetime | None) -> tuple[datetime, Reason]:
        due = compute_scheduled_rotation(
            target.policy,
            target.name,
            now,
            due_from=due_from,
            first_seen=first_seen,
            adopt_over=config.daemon.adopt_over,
        )
        return due.at, due.reason

    served = ledger.served if ledger is not None else None
    if plan.creates_key or plan.key is None:
        return schedule(now, None)[0]
    if served is not None and served.hash == plan.key.hash:
        assert ledger is not None
        due_at, _ = schedule(served.due_from, None if served.claimed_at else ledger.first_seen)
    else:
        served = _preview_served_key(plan.key, now)
        due_at, reason = schedule(served.minted_at, now)
        # Adoption restarts an overdue schedule, and so does a key that displaces another.
        if reason is Reason.ADOPTED or ledger is not None:
            due_at, _ = schedule(now, None)
    return max(now, min(due_at, compute_renewal_time(target, served) or due_at))


def _preview_served_key(key: IssuedKey, now: datetime) -> ServedKey:
    """Return the record that adoption will write for a key, as far as the schedule needs it."""
    created_at = min(key.created_at or now, now)
    return ServedKey(
        hash=key.hash,
        value_sha256=key.hash,
        minted_by_us=False,
        workspace=key.workspace_id,
        minted_at=created_at,
        expires_at=key.expires_at,
        claimed_at=None,
        published_at=now,
        due_from=created_at,
        secret_version=0,
        secret_created_time=None,
    )
