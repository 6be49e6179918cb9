"""How long a key works by itself, and when it needs a successor for that.

A target keeps its application supplied: the next key lives as long as the last one, and is made in
time. Access ends only on the day that a person writes down (`ends`).
"""

from __future__ import annotations

from datetime import datetime, timedelta

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import ServedKey, TrackedKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.target import NO_EXPIRY, Target

_MIN_LIFETIME_FRACTION = 0.49
"""The share of its life before which no key is replaced for its end. A job that runs each night makes a
key of two days a moment after it began, and must find it due in the next night."""

_MINUTE = timedelta(minutes=1)


def compute_renewal_time(target: Target, key: ServedKey) -> datetime | None:
    """Return when a key must be replaced because it ends, or None if access does not outlast it.

    That leaves the old key its grace period and drain deadline, but a short-lived one is not replaced
    all the time.
    """
    ends, access_ends = key.expires_at, target.key.ends
    if ends is None or (access_ends is not None and ends >= access_ends):
        return None
    half = key.minted_at + (ends - key.minted_at) * _MIN_LIFETIME_FRACTION
    return max(half, ends - target.policy.grace - target.policy.drain.deadline)


def compute_new_key_expiry(snapshot: Snapshot, before: TrackedKey | None) -> datetime | None:
    """Return when a key must end that is made now, in whole seconds, or None for never.

    By the later of the two clocks: by one that is a day behind, a key could expire before its
    successor is due.
    """
    settings = snapshot.target.key
    life = settings.expires_in or (_get_inherited_lifetime(before) if before is not None else None)
    ends = None if life is None or life == NO_EXPIRY else snapshot.latest_now + life
    found = [each.replace(microsecond=0) for each in (ends, settings.ends) if each is not None]
    return min(found, default=None)


def _get_inherited_lifetime(key: TrackedKey) -> timedelta | None:
    """Return how long the successors of a key live, or None if they have no end.

    In whole minutes: else it would grow or shrink with each key, because clocks differ by seconds.
    """
    if key.expires_at is None or key.minted_at is None:
        return None
    if key.minted_by_us and (key.temporary or not key.lifetime_kept):
        return None  # a setting made it end, or release 3, on the day on which access was to end
    return max(round((key.expires_at - key.minted_at) / _MINUTE), 1) * _MINUTE


def should_inherit_lifetime(target: Target, key: IssuedKey) -> bool:
    """Tell whether a key that begins to be served has its end from no setting of the target."""
    settings = target.key
    return key.expires_at not in (None, settings.ends) and settings.expires_in is None


def find_legacy_access_end(
    target: Target, key: TrackedKey | None, now: datetime
) -> datetime | None:
    """Return when release 3 would have ended access that goes on now, or None."""
    if key is None or not key.temporary or key.expires_at is None or key.expires_at <= now:
        return None
    return None if target.key.expires_in or target.key.ends else key.expires_at


def format_end_access_hint(target: Target, at: datetime) -> str:
    """Return what a person writes down or types so that access ends on a day."""
    if target.is_customer:
        return f"`rotator member end {target.name}`"
    return f'`key = {{ ends = "{at:%Y-%m-%d}" }}`'
