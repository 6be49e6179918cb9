"""Forecasts the rotations of targets that have no snapshot: new targets, and later rotations."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import date, datetime, timedelta
from functools import partial

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import Ledger
from rotator.core.model.expiry import compute_renewal_time
from rotator.core.planner.rotation import find_cron_start
from rotator.core.reasons import Reason
from rotator.core.scheduling.schedule import compute_scheduled_rotation, compute_too_old_time
from rotator.core.target import Target


def forecast_next_rotation(
    target: Target,
    ledger: Ledger | None,
    key: IssuedKey | None,
    now: datetime,
    adopt_over: timedelta | None,
    *,
    is_adopted_now: bool = False,
) -> datetime | None:
    """Return when a target is next rotated once it has adopted a key, or None if it is on hold.

    Args:
        key: the key that the target serves or is about to adopt, or None if it gets a new key now.
        is_adopted_now: whether a command adopts the key. Otherwise the next run does, which gives
            an overdue key no new period.
    """
    if ledger is not None and ledger.hold is not None:
        return None
    schedule = partial(
        compute_scheduled_rotation, target.policy, target.name, now, adopt_over=adopt_over
    )
    if key is None:
        return schedule(due_from=now, first_seen=None).at
    if ledger is not None and (served := ledger.served) and served.hash == key.hash:
        due_at = schedule(
            due_from=served.due_from,
            first_seen=None if served.claimed_at else ledger.first_seen,
            cron_start=find_cron_start(ledger, target.policy, adopt_over, now),
        ).at
        renewal_time = compute_renewal_time(target, served.minted_at, served.expires_at)
        return max(now, min(due_at, renewal_time or due_at))
    minted_at = min(key.created_at or now, now)
    due = schedule(due_from=minted_at, first_seen=now)
    # A command's adoption restarts an overdue schedule, and so does a key that displaces another.
    if (is_adopted_now and due.reason is Reason.ADOPTED) or ledger is not None:
        due = schedule(due_from=now, first_seen=None)
    due_at = min(due.at, compute_renewal_time(target, minted_at, key.expires_at) or due.at)
    if (max_age := target.policy.max_age) is not None and ledger is None:
        too_old_at = compute_too_old_time(
            target, minted_at + max_age, due_from=now, noticed_at=now, adopt_over=adopt_over
        )
        due_at = min(due_at, too_old_at)
    return max(now, due_at)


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
