"""Where an old key is: in its grace, watched until it is unused, off for a while, or gone.

`stage_of` answers both "where is it" and "what may be done with it now", for the planner and for
what people are shown alike.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import PolicyDurations, Removal, RetiringKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.spending_readings import (
    late_use_silence,
    spending_is_quiet_at,
    unchanged_since,
    with_reading,
)
from rotator.core.target import AfterDeadline, Evidence


class Stage(StrEnum):
    """Where a retiring key is.

    The stages in which something may be done now are LOOK, DISABLE and DELETE.
    """

    GRACE = "grace"
    DRAIN = "drain"
    BLOCKED = "blocked"
    LOOK = "look"
    DISABLE = "disable"
    QUARANTINE = "quarantine"
    DELETE = "delete"
    ENABLED_BY_HAND = "enabled_by_hand"
    LEFT_BEHIND = "left_behind"


class Should(StrEnum):
    """What a key should be. One that is left alone stays on, or off, as it is."""

    ON = "on"
    OFF = "off"
    GONE = "gone"
    LEFT_ALONE = "left alone"


@dataclass(frozen=True, slots=True)
class Wish:
    """What a key should be.

    Attributes:
        should: what.
        until: when the next thing can be done for that, or None if it takes a person.
        why: what allows or prevents it.
    """

    should: Should
    until: datetime | None
    why: Reason

    def is_due(self, now: datetime) -> bool:
        return self.until is not None and self.until <= now


@dataclass(frozen=True, slots=True)
class CurrentStage(Wish):
    """What an old key should be, and where it is on its way there."""

    stage: Stage


def stage_of(
    entry: RetiringKey, policy: PolicyDurations, now: datetime, look: IssuedKey | None = None
) -> CurrentStage:
    """Return where a retiring key is.

    Args:
        entry: what the ledger says of it.
        policy: the durations in force.
        now: the time by which waits are judged.
        look: what OpenRouter says of it in this pass, or None if it was not asked.
    """
    if entry.removal is Removal.NEVER:
        return CurrentStage(Should.LEFT_ALONE, None, Reason.LEFT_BEHIND, Stage.LEFT_BEHIND)
    if entry.disabled_at is not None:
        return _disabled(entry, entry.disabled_at, policy, now)
    if entry.removal is Removal.AT_ONCE:
        return CurrentStage(Should.OFF, now, entry.why, Stage.DISABLE)
    grace_ends = entry.since + policy.grace
    if entry.secret_recreated:
        if now < grace_ends:
            return CurrentStage(Should.LEFT_ALONE, grace_ends, Reason.SECRET_RECREATED, Stage.GRACE)
        return CurrentStage(Should.LEFT_ALONE, None, Reason.SECRET_RECREATED, Stage.BLOCKED)
    if now < grace_ends:
        if now >= entry.deadline(policy):  # the grace period was restarted, and is still honoured
            return CurrentStage(Should.LEFT_ALONE, grace_ends, Reason.BLOCKED, Stage.BLOCKED)
        return CurrentStage(Should.LEFT_ALONE, grace_ends, entry.why, Stage.GRACE)
    if look is not None:
        return _looked_at(entry, look, policy, now)
    if entry.looked_at is None or entry.looked_at < grace_ends:
        return CurrentStage(Should.LEFT_ALONE, now, entry.why, Stage.LOOK)
    return _between_looks(entry, policy, now)


def _disabled(
    entry: RetiringKey, disabled_at: datetime, policy: PolicyDurations, now: datetime
) -> CurrentStage:
    if entry.enabled_by_hand:
        return CurrentStage(Should.LEFT_ALONE, None, Reason.ENABLED_BY_HAND, Stage.ENABLED_BY_HAND)
    ends = max(disabled_at, entry.since) + policy.quarantine
    if entry.never_served or now >= ends:
        return CurrentStage(Should.GONE, now, Reason.QUARANTINE_OVER, Stage.DELETE)
    return CurrentStage(Should.GONE, ends, entry.why, Stage.QUARANTINE)


def _looked_at(
    entry: RetiringKey, look: IssuedKey, policy: PolicyDurations, now: datetime
) -> CurrentStage:
    if look.disabled or is_quiet(entry, look, policy, now):
        return CurrentStage(Should.OFF, now, Reason.DRAINED, Stage.DISABLE)
    deadline = entry.deadline(policy)
    if now < deadline:
        return CurrentStage(Should.LEFT_ALONE, deadline, Reason.STILL_USED, Stage.DRAIN)
    if policy.then is AfterDeadline.DISABLE and entry.minted_by_us:
        return CurrentStage(Should.OFF, now, Reason.DEADLINE, Stage.DISABLE)
    read = replace(with_reading(entry, look, policy, now), looked_at=now)
    if _only_awaits_reading(read, policy):
        again = next_look_at(read, policy)
        return CurrentStage(Should.LEFT_ALONE, again, Reason.STILL_USED, Stage.DRAIN)
    return CurrentStage(Should.LEFT_ALONE, None, Reason.BLOCKED, Stage.BLOCKED)


def _between_looks(entry: RetiringKey, policy: PolicyDurations, now: datetime) -> CurrentStage:
    deadline = entry.deadline(policy)
    again = next_look_at(entry, policy)
    if policy.then is AfterDeadline.DISABLE and entry.minted_by_us:
        again = min(again, deadline) if now <= deadline else now
    if now >= again:
        return CurrentStage(Should.LEFT_ALONE, now, Reason.STILL_USED, Stage.LOOK)
    if now < deadline or _only_awaits_reading(entry, policy):
        return CurrentStage(Should.LEFT_ALONE, again, Reason.STILL_USED, Stage.DRAIN)
    return CurrentStage(Should.LEFT_ALONE, again, Reason.BLOCKED, Stage.BLOCKED)


def _only_awaits_reading(entry: RetiringKey, policy: PolicyDurations) -> bool:
    """Return whether no use after the grace period is known, and only a second reading is missing.

    Such a key is not blocked, even after its deadline: a monthly cron job cannot read it any sooner.
    """
    quiet_at, used_at = spending_is_quiet_at(entry, policy), entry.last_used_at
    if quiet_at is None or used_at is None or entry.looked_at is None or entry.first_since:
        return False
    return entry.looked_at < quiet_at and used_at <= entry.since + policy.grace


def next_look_at(entry: RetiringKey, policy: PolicyDurations) -> datetime:
    """Return when the key can be quiet at the earliest, or else half of ``quiet_for`` from the last look.

    The caller has made sure that the key was looked at before.
    """
    assert entry.looked_at is not None
    soonest = entry.looked_at + policy.quiet_for / 2
    quiet_at = spending_is_quiet_at(entry, policy)
    if entry.usage and quiet_at is not None and quiet_at > entry.looked_at:
        soonest = quiet_at
    seen = [at for at in (entry.last_used_at, _usage_counts_from(entry, policy)) if at is not None]
    if not seen:
        return soonest
    # A use in the future is a clock's mistake, and must not put the next look off for years.
    return max(soonest, min(*seen, entry.looked_at) + _silence(entry, entry.last_used_at, policy))


def _silence(
    entry: RetiringKey, last_used_at: datetime | None, policy: PolicyDurations
) -> timedelta:
    """Return how long a key must be without use before it counts as unused."""
    if last_used_at is None or last_used_at <= entry.since:
        return policy.quiet_for
    return late_use_silence(policy)


def is_quiet(entry: RetiringKey, look: IssuedKey, policy: PolicyDurations, now: datetime) -> bool:
    """Return whether a lookup proves that the key is no longer used.

    An expiry is proof, because there can be no use after it. Any other key must have stopped spending.
    That alone proves nothing for free models, so it is enough only if the policy accepts it. Otherwise
    the last use must be old enough too. A missing last use proves nothing, unless OpenRouter says that
    a key that rotator made was never used: uses before the end of 2025 were not recorded.
    """
    if look.expires_at is not None and now - look.expires_at >= policy.quiet_for:
        return True
    read = with_reading(entry, look, policy, now)
    quiet_at = spending_is_quiet_at(read, policy)
    # Every key starts at zero, so a total of zero needs no earlier reading.
    if look.usage != 0 and (quiet_at is None or now < quiet_at):
        return False
    silence = _silence(entry, look.last_used_at, policy)
    if look.last_used_at is not None and now - look.last_used_at >= silence:
        return True
    if look.unused and entry.minted_by_us and now - entry.since >= policy.grace + policy.quiet_for:
        return True
    since = _usage_counts_from(read, policy)
    return since is not None and now - since >= silence


def _usage_counts_from(entry: RetiringKey, policy: PolicyDurations) -> datetime | None:
    """Return from when unchanged spending counts as proof by itself, or None if it does not.

    Time within the grace period does not count, because the key may have served free models then.
    """
    since = unchanged_since(entry) if policy.evidence is Evidence.USAGE else None
    return None if since is None else max(since, entry.since + policy.grace)


def durations(snapshot: Snapshot) -> PolicyDurations:
    """Return the durations in force: configured ones, else those last remembered."""
    if snapshot.target.configured:
        return PolicyDurations.of(snapshot.target.policy)
    return snapshot.ledger.policy


def stage_by_all(
    snapshot: Snapshot, entry: RetiringKey, look: IssuedKey | None = None
) -> CurrentStage:
    """Return where an old key is, by the most patient of all ledgers that know it.

    Another target may have served the key until just now, or have disabled it just now.
    """
    safe = snapshot.safe_now
    stages = [stage_of(entry, durations(snapshot), safe, look)]
    off, patient = entry.disabled_at is not None, entry.removal is Removal.AFTER_GRACE
    for word in snapshot.words.get(entry.hash, ()):
        key = word.key
        if not isinstance(key, RetiringKey) or (key.disabled_at is not None) is not off:
            continue
        if off or (patient and key.removal is Removal.AFTER_GRACE):
            theirs = replace(
                entry,
                since=key.since,
                first_since=key.first_since,
                secret_recreated=key.secret_recreated,
                disabled_at=key.disabled_at,
            )
            stages.append(stage_of(theirs, word.policy, safe, look))
    return max(stages, key=_patience)


def _patience(place: CurrentStage) -> tuple[bool, bool, float]:
    """Order stages: what may be done now, what waits, the longer the later, and what waits for a person."""
    acts = place.stage in (Stage.LOOK, Stage.DISABLE, Stage.DELETE)
    return not acts, place.until is None, place.until.timestamp() if place.until else 0.0
