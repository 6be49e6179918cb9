"""Forecasts rotations for previews: the next one by asking the planner, and later ones."""

from collections.abc import Iterator
from copy import replace
from datetime import date, datetime, timedelta

from rotator.core.keys.model import IssuedKey
from rotator.core.model.actions import Plan, UpdateLedger
from rotator.core.model.snapshot import KeyLookupResult, ObservedSecret, ObservedValue, Snapshot
from rotator.core.planner.drift import plan_first_ledger, plan_secret_drift
from rotator.core.planner.next_rotation import compute_next_rotation
from rotator.core.planner.plan import plan_requested_adoption, preview_ledger_update
from rotator.core.scheduling.schedule import compute_scheduled_rotation
from rotator.core.target import AccessState, Target


def forecast_next_rotation(snapshot: Snapshot) -> datetime | None:
    """Return when a target is next rotated, or None if no rotation is scheduled or allowed."""
    rotation = compute_next_rotation(snapshot) if snapshot.access is AccessState.ACTIVE else None
    return rotation.expected_at if rotation is not None else None


def preview_key_in_secret(snapshot: Snapshot, key: IssuedKey, *, adopts: bool = False) -> Snapshot:
    """Return the snapshot once the planner has found a key in the target's field.

    Args:
        adopts: whether a command adopts the key, which gives an overdue key a new period.
    """
    if snapshot.served is None or snapshot.served.hash != key.hash:
        ledger = snapshot.observed_ledger.ledger
        # The planner looks up earlier keys for their limits, which do not affect the schedule.
        earlier = (*ledger.list_tracked_keys(), *ledger.deleted) if ledger else ()
        lookups = {entry.hash: KeyLookupResult(None) for entry in earlier}
        snapshot = replace(
            snapshot,
            secret=ObservedSecret(0, None, live=True, value=ObservedValue(key.hash)),
            lookups=lookups | {key.hash: KeyLookupResult(key)},
            age_noticed_at=None,
            is_max_age_postponed=False,
        )
        snapshot = _apply(snapshot, plan_first_ledger(snapshot) or plan_secret_drift(snapshot))
    return _apply(snapshot, plan_requested_adoption(snapshot)) if adopts else snapshot


def _apply(snapshot: Snapshot, plan: Plan | None) -> Snapshot:
    action = plan.action if plan is not None else None
    return preview_ledger_update(snapshot, action) if isinstance(action, UpdateLedger) else snapshot


def iter_rotation_days(
    target: Target, next_due: datetime | None, now: datetime, end: datetime
) -> Iterator[date]:
    """Yield the day of each scheduled rotation of a target, until `end` or until its access ends.

    An overdue rotation counts for today.

    Args:
        next_due: when the next rotation is due, or None for a customer. Customers are not
            observed, so the first rotation is estimated from the policy and the target's name.
    """

    def next_rotation_after(due_from: datetime) -> datetime:
        due = compute_scheduled_rotation(
            target.policy,
            target.name,
            due_from,
            due_from=due_from,
            first_seen=None,
            adopt_over=timedelta(),
        )
        return due.at

    end = min(end, target.key.ends or end)
    rotation_at = (
        max(next_due, now)
        if next_due is not None
        else next_rotation_after(now - target.policy.min_age)
    )
    while rotation_at < end:
        yield rotation_at.date()
        rotation_at = next_rotation_after(rotation_at)
