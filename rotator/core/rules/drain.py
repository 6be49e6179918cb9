"""Where an old key is: in its grace, watched until it is unused, off for a while, or gone.

`compute_stage` answers both "where is it" and "what may be done with it now", for the planner and for
what people are shown alike.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import RemovalMode, RetirementPolicy, RetiringKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.spending_readings import (
    apply_reading,
    compute_spending_drained_time,
    get_idle_duration_after_late_use,
    get_spending_unchanged_time,
)
from rotator.core.target import DeadlineAction, DrainEvidence


class RetirementStage(StrEnum):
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


class KeyState(StrEnum):
    """What a key should be. One that is left alone stays on, or off, as it is."""

    ENABLED = "on"
    DISABLED = "off"
    DELETED = "gone"
    UNCHANGED = "left alone"


@dataclass(frozen=True, slots=True)
class DesiredState:
    """What a key should be.

    Attributes:
        state: what.
        until: when the next thing can be done for that, or None if it takes a person.
        why: what allows or prevents it.
    """

    state: KeyState
    until: datetime | None
    why: Reason

    def is_due(self, now: datetime) -> bool:
        return self.until is not None and self.until <= now


@dataclass(frozen=True, slots=True)
class RetirementProgress(DesiredState):
    """What an old key should be, and where it is on its way there."""

    stage: RetirementStage


def compute_stage(
    entry: RetiringKey, policy: RetirementPolicy, now: datetime, look: IssuedKey | None = None
) -> RetirementProgress:
    """Return where a retiring key is.

    Args:
        entry: what the ledger says of it.
        policy: the durations in force.
        now: the time by which waits are judged.
        look: what OpenRouter says of it in this pass, or None if it was not asked.
    """
    if entry.removal is RemovalMode.NEVER:
        return RetirementProgress(
            KeyState.UNCHANGED, None, Reason.LEFT_BEHIND, RetirementStage.LEFT_BEHIND
        )
    if entry.disabled_at is not None:
        return _compute_stage_when_disabled(entry, entry.disabled_at, policy, now)
    if entry.removal is RemovalMode.AT_ONCE:
        return RetirementProgress(KeyState.DISABLED, now, entry.why, RetirementStage.DISABLE)
    grace_ends = entry.since + policy.grace
    if entry.secret_recreated:
        if now < grace_ends:
            return RetirementProgress(
                KeyState.UNCHANGED, grace_ends, Reason.SECRET_RECREATED, RetirementStage.GRACE
            )
        return RetirementProgress(
            KeyState.UNCHANGED, None, Reason.SECRET_RECREATED, RetirementStage.BLOCKED
        )
    if now < grace_ends:
        if now >= entry.get_drain_deadline(
            policy
        ):  # the grace period was restarted, and is still honoured
            return RetirementProgress(
                KeyState.UNCHANGED, grace_ends, Reason.BLOCKED, RetirementStage.BLOCKED
            )
        return RetirementProgress(KeyState.UNCHANGED, grace_ends, entry.why, RetirementStage.GRACE)
    if look is not None:
        return _compute_stage_from_lookup(entry, look, policy, now)
    if entry.looked_at is None or entry.looked_at < grace_ends:
        return RetirementProgress(KeyState.UNCHANGED, now, entry.why, RetirementStage.LOOK)
    return _compute_stage_between_lookups(entry, policy, now)


def _compute_stage_when_disabled(
    entry: RetiringKey, disabled_at: datetime, policy: RetirementPolicy, now: datetime
) -> RetirementProgress:
    if entry.enabled_by_hand:
        return RetirementProgress(
            KeyState.UNCHANGED, None, Reason.ENABLED_BY_HAND, RetirementStage.ENABLED_BY_HAND
        )
    ends = max(disabled_at, entry.since) + policy.quarantine
    if entry.never_served or now >= ends:
        return RetirementProgress(
            KeyState.DELETED, now, Reason.QUARANTINE_OVER, RetirementStage.DELETE
        )
    return RetirementProgress(KeyState.DELETED, ends, entry.why, RetirementStage.QUARANTINE)


def _compute_stage_from_lookup(
    entry: RetiringKey, look: IssuedKey, policy: RetirementPolicy, now: datetime
) -> RetirementProgress:
    if look.disabled or is_drained(entry, look, policy, now):
        return RetirementProgress(KeyState.DISABLED, now, Reason.DRAINED, RetirementStage.DISABLE)
    deadline = entry.get_drain_deadline(policy)
    if now < deadline:
        return RetirementProgress(
            KeyState.UNCHANGED, deadline, Reason.STILL_USED, RetirementStage.DRAIN
        )
    if policy.then is DeadlineAction.DISABLE and entry.minted_by_us:
        return RetirementProgress(KeyState.DISABLED, now, Reason.DEADLINE, RetirementStage.DISABLE)
    read = replace(apply_reading(entry, look, policy, now), looked_at=now)
    if _is_only_awaiting_reading(read, policy):
        again = compute_next_lookup_time(read, policy)
        return RetirementProgress(
            KeyState.UNCHANGED, again, Reason.STILL_USED, RetirementStage.DRAIN
        )
    return RetirementProgress(KeyState.UNCHANGED, None, Reason.BLOCKED, RetirementStage.BLOCKED)


def _compute_stage_between_lookups(
    entry: RetiringKey, policy: RetirementPolicy, now: datetime
) -> RetirementProgress:
    deadline = entry.get_drain_deadline(policy)
    again = compute_next_lookup_time(entry, policy)
    if policy.then is DeadlineAction.DISABLE and entry.minted_by_us:
        again = min(again, deadline) if now <= deadline else now
    if now >= again:
        return RetirementProgress(KeyState.UNCHANGED, now, Reason.STILL_USED, RetirementStage.LOOK)
    if now < deadline or _is_only_awaiting_reading(entry, policy):
        return RetirementProgress(
            KeyState.UNCHANGED, again, Reason.STILL_USED, RetirementStage.DRAIN
        )
    return RetirementProgress(KeyState.UNCHANGED, again, Reason.BLOCKED, RetirementStage.BLOCKED)


def _is_only_awaiting_reading(entry: RetiringKey, policy: RetirementPolicy) -> bool:
    """Return whether no use after the grace period is known, and only a second reading is missing.

    Such a key is not blocked, even after its deadline: a monthly cron job cannot read it any sooner.
    """
    quiet_at, used_at = compute_spending_drained_time(entry, policy), entry.last_used_at
    if quiet_at is None or used_at is None or entry.looked_at is None or entry.first_since:
        return False
    return entry.looked_at < quiet_at and used_at <= entry.since + policy.grace


def compute_next_lookup_time(entry: RetiringKey, policy: RetirementPolicy) -> datetime:
    """Return when the key can be quiet at the earliest, or else half of ``quiet_for`` from the last look.

    The caller has made sure that the key was looked at before.
    """
    assert entry.looked_at is not None
    soonest = entry.looked_at + policy.quiet_for / 2
    quiet_at = compute_spending_drained_time(entry, policy)
    if entry.usage and quiet_at is not None and quiet_at > entry.looked_at:
        soonest = quiet_at
    seen = [
        at
        for at in (entry.last_used_at, _get_spending_evidence_start(entry, policy))
        if at is not None
    ]
    if not seen:
        return soonest
    # A use in the future is a clock's mistake, and must not put the next look off for years.
    return max(
        soonest,
        min(*seen, entry.looked_at)
        + _get_required_idle_duration(entry, entry.last_used_at, policy),
    )


def _get_required_idle_duration(
    entry: RetiringKey, last_used_at: datetime | None, policy: RetirementPolicy
) -> timedelta:
    """Return how long a key must be without use before it counts as unused."""
    if last_used_at is None or last_used_at <= entry.since:
        return policy.quiet_for
    return get_idle_duration_after_late_use(policy)


def is_drained(
    entry: RetiringKey, look: IssuedKey, policy: RetirementPolicy, now: datetime
) -> bool:
    """Return whether a lookup proves that the key is no longer used.

    An expiry is proof, because there can be no use after it. Any other key must have stopped spending.
    That alone proves nothing for free models, so it is enough only if the policy accepts it. Otherwise
    the last use must be old enough too. A missing last use proves nothing, unless OpenRouter says that
    a key that rotator made was never used: uses before the end of 2025 were not recorded.
    """
    if look.expires_at is not None and now - look.expires_at >= policy.quiet_for:
        return True
    read = apply_reading(entry, look, policy, now)
    quiet_at = compute_spending_drained_time(read, policy)
    # Every key starts at zero, so a total of zero needs no earlier reading.
    if look.usage != 0 and (quiet_at is None or now < quiet_at):
        return False
    silence = _get_required_idle_duration(entry, look.last_used_at, policy)
    if look.last_used_at is not None and now - look.last_used_at >= silence:
        return True
    if (
        look.never_used
        and entry.minted_by_us
        and now - entry.since >= policy.grace + policy.quiet_for
    ):
        return True
    since = _get_spending_evidence_start(read, policy)
    return since is not None and now - since >= silence


def _get_spending_evidence_start(entry: RetiringKey, policy: RetirementPolicy) -> datetime | None:
    """Return from when unchanged spending counts as proof by itself, or None if it does not.

    Time within the grace period does not count, because the key may have served free models then.
    """
    since = get_spending_unchanged_time(entry) if policy.evidence is DrainEvidence.USAGE else None
    return None if since is None else max(since, entry.since + policy.grace)


def get_retirement_policy(snapshot: Snapshot) -> RetirementPolicy:
    """Return the durations in force: configured ones, else those last remembered."""
    if snapshot.target.is_configured:
        return RetirementPolicy.from_policy(snapshot.target.policy)
    return snapshot.ledger.policy


def compute_stage_with_peers(
    snapshot: Snapshot, entry: RetiringKey, look: IssuedKey | None = None
) -> RetirementProgress:
    """Return where an old key is, by the most patient of all ledgers that know it.

    Another target may have served the key until just now, or have disabled it just now.
    """
    safe = snapshot.earliest_now
    stages = [compute_stage(entry, get_retirement_policy(snapshot), safe, look)]
    off, patient = entry.disabled_at is not None, entry.removal is RemovalMode.AFTER_GRACE
    for word in snapshot.peer_entries.get(entry.hash, ()):
        key = word.key
        if not isinstance(key, RetiringKey) or (key.disabled_at is not None) is not off:
            continue
        if off or (patient and key.removal is RemovalMode.AFTER_GRACE):
            theirs = replace(
                entry,
                since=key.since,
                first_since=key.first_since,
                secret_recreated=key.secret_recreated,
                disabled_at=key.disabled_at,
            )
            stages.append(compute_stage(theirs, word.policy, safe, look))
    return max(stages, key=_wait_order)


def _wait_order(place: RetirementProgress) -> tuple[bool, bool, float]:
    """Order stages: what may be done now, what waits, the longer the later, and what waits for a person."""
    acts = place.stage in (RetirementStage.LOOK, RetirementStage.DISABLE, RetirementStage.DELETE)
    return not acts, place.until is None, place.until.timestamp() if place.until else 0.0
