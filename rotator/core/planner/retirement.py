"""The life of an old key: grace, drain, disable, quarantine, delete.

One plan disables or deletes at most one key, under a claim of its own. A look that proves nothing yet
is recorded, so that the next one can be spaced. `rotator.core.rules.drain` says when what is due.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from datetime import datetime

from rotator.core.formatting import few
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, Removal, RetiringKey
from rotator.core.model.actions import Delete, Disable, Finding, NeedLook, Plan, Record
from rotator.core.model.snapshot import VAULT_SECOND, Snapshot
from rotator.core.model.untracked_keys import key_is_unexplained
from rotator.core.planner.recovery import VERSIONS_READ
from rotator.core.planner.rotation import claim_for
from rotator.core.reasons import Reason
from rotator.core.rules.conditions import (
    backing_off,
    clocks_disagree,
    ends_at,
    no_live_version,
    target_is_held,
    value_is_foreign,
)
from rotator.core.rules.desired_state import wish
from rotator.core.rules.drain import Should, Wish, durations
from rotator.core.rules.shared_keys import used_elsewhere
from rotator.core.rules.spending_readings import has_grown, settlement_reading_at, with_reading
from rotator.core.scheduling.windows import opens_at


def plan_removal(snapshot: Snapshot, stop: Finding | None = None) -> Plan:
    """Plan the next look, disable or delete, or say when there will be one.

    Args:
        stop: what is wrong with the served key, so that old keys stay as they are unless an
            operator retired them or called them compromised; None if all is well.
    """
    findings: list[Finding] = []
    wakes: list[datetime] = []
    served = snapshot.ledger.served
    for entry in snapshot.ledger.retiring:
        if served is not None and served.hash == entry.hash:
            continue  # no edit leaves it so, but a person who edits the ledger might
        answer = _plan_entry(snapshot, entry, stop)
        if answer.change is not None or answer.needs:
            return replace(answer, findings=(*findings, *answer.findings))
        findings.extend(answer.findings)
        if answer.wake_at is not None:
            wakes.append(answer.wake_at)
    return Plan(Reason.NOT_DUE, findings=tuple(findings), wake_at=min(wakes, default=None))


def _plan_entry(snapshot: Snapshot, entry: RetiringKey, standstill: Finding | None) -> Plan:
    """Plan the next thing for one retiring key."""
    safe, asked = snapshot.safe_now, snapshot.looks.get(entry.hash)
    wished, used = wish(snapshot, entry), None
    if wished.why is Reason.SECRET_RECREATED and (ended := _plan_if_invalid(snapshot, entry)):
        return ended
    if asked and wished.should is Should.LEFT_ALONE and wished.is_due(safe):
        used = asked.key  # else the look was made for another reason
        wished = wish(snapshot, entry, used)
    if wished.is_due(safe):
        if stop := _stopped(snapshot, entry, wished, standstill):
            return Plan.stopped_by(stop, wake_at=ends_at(snapshot, stop))
        opens = _opens_at(snapshot, entry, wished)
        if opens > safe:
            return Plan(Reason.NOT_DUE, wake_at=_local(snapshot, opens))
        if asked is None:
            return Plan(wished.why, needs=(NeedLook(entry.hash),))
        if asked.key is None:
            return _plan_gone(snapshot, entry)
        return _remove(snapshot, entry, wished, asked.key)
    findings = findings_about(snapshot, entry, wished.why)
    if used is not None:
        return Plan(wished.why, _record_reading(snapshot, entry, used), findings=findings)
    until, deadline = wished.until, entry.deadline(durations(snapshot))
    if until is not None and _takes_readings(snapshot, entry, wished, standstill):
        settled_at = settlement_reading_at(entry, durations(snapshot), safe)
        is_due = settled_at is not None and settled_at <= safe
        if is_due and asked is None:
            return Plan(wished.why, needs=(NeedLook(entry.hash),))
        look = snapshot.look(entry.hash)
        if look and look.key and (is_due or _is_worth_recording(snapshot, entry, look.key)):
            return Plan(wished.why, _record_reading(snapshot, entry, look.key), findings=findings)
        if settled_at is not None and not is_due:
            until = min(until, settled_at)
    if until is not None and entry.first_since is not None and safe < deadline:
        until = min(until, deadline)  # the deadline can fall within a restarted grace period
    wake = _local(snapshot, until) if until is not None else None
    return Plan(wished.why, findings=findings, wake_at=wake)


def _takes_readings(
    snapshot: Snapshot, entry: RetiringKey, wished: Wish, standstill: Finding | None
) -> bool:
    """Return whether to record a waiting key's spending although no decision about it is due."""
    if snapshot.demand is not None or not snapshot.may_read_values:
        return False
    if wished.should is not Should.LEFT_ALONE or entry.disabled_at is not None:
        return False
    # A key that another field serves spends for as long as it is served there.
    return not (used_elsewhere(snapshot, entry) or _stopped(snapshot, entry, wished, standstill))


def _is_worth_recording(snapshot: Snapshot, entry: RetiringKey, key: IssuedKey) -> bool:
    """Return whether a reading that was not asked for, usually from a key listing, is news.

    The wait for unchanged spending starts when growth is recorded, so growth is recorded early. An
    equal or lower total is ignored, because a listing may be older than the recorded reading.
    """
    if entry.usage is None:
        return bool(key.usage)
    recorded_at = entry.looked_at or entry.since
    # The pause grows with the key's age, so that a key in use for months does not flood its ledger.
    pause = max(durations(snapshot).quiet_for / 2, (recorded_at - entry.since) / 8)
    return has_grown(entry, key) and snapshot.safe_now >= recorded_at + pause


def _record_reading(snapshot: Snapshot, entry: RetiringKey, key: IssuedKey) -> Record:
    read = with_reading(entry, key, durations(snapshot), snapshot.late_now)
    return Record(edits.look_recorded(read, snapshot.safe_now))


def _plan_if_invalid(snapshot: Snapshot, entry: RetiringKey) -> Plan | None:
    """Plan to stop waiting for an operator if the key was disabled or deleted, or has expired."""
    asked = snapshot.looks.get(entry.hash)
    if snapshot.works(entry.hash) or (asked is None and snapshot.listing is None):
        return None
    if asked is None:
        return Plan(Reason.SECRET_RECREATED, needs=(NeedLook(entry.hash),))
    if asked.key is None:
        return _plan_gone(snapshot, entry)
    if asked.key.disabled:
        return Plan(Reason.DISABLED, Record(edits.KeyDisabled(entry.hash, snapshot.late_now)))
    if entry.secret_recreated:  # otherwise the mark is in another target's ledger
        return Plan(Reason.EXPIRED, Record(edits.expired_after_recreation(entry.hash)))
    return None


def _local(snapshot: Snapshot, until: datetime) -> datetime:
    """Return the local time at which a wait that the earlier clock judges will be over."""
    return snapshot.now + (until - snapshot.safe_now) + VAULT_SECOND


def _stopped(
    snapshot: Snapshot, entry: RetiringKey, wished: Wish, standstill: Finding | None
) -> Finding | None:
    """Return what keeps a key from being looked at, disabled or deleted, or None."""
    if wished.should is not Should.LEFT_ALONE and (used := used_elsewhere(snapshot, entry)):
        return used
    if snapshot.unread and wished.should is not Should.LEFT_ALONE and not entry.compromised:
        return others_unread(snapshot.unread)
    if entry.compromised and wished.should is Should.OFF:
        return None
    if stop := value_is_foreign(snapshot) or no_live_version(snapshot) or clocks_disagree(snapshot):
        return stop
    if entry.never_served:
        # Cleaning up after a failed rotation must not wait until the next one fails too.
        return target_is_held(snapshot)
    if entry.removal is Removal.AT_ONCE and wished.should is Should.OFF:
        return None
    if standstill is None:  # a copy of this state may serve the key
        standstill = next(iter(key_is_unexplained(snapshot)), None)
    return standstill or target_is_held(snapshot) or backing_off(snapshot)


def others_unread(names: Collection[str]) -> Finding:
    """Return what a key waits for that another target may serve."""
    return Finding(Reason.OTHERS_UNREAD, f"It waits for {few(sorted(names))}.")


def _opens_at(snapshot: Snapshot, entry: RetiringKey, wished: Wish) -> datetime:
    """Return when windows and blackouts allow a key to be disabled (or looked at for that)."""
    hurried = entry.removal is Removal.AT_ONCE
    if wished.should is Should.GONE or hurried or not snapshot.target.configured:
        return snapshot.safe_now
    return opens_at(snapshot.target.policy, snapshot.safe_now)


def _plan_gone(snapshot: Snapshot, entry: RetiringKey) -> Plan:
    """Plan for a key that OpenRouter does not know, once another key proves the account right."""
    served = snapshot.ledger.served
    others = [served.hash] if served is not None else []
    others += [each.hash for each in snapshot.ledger.retiring if each.hash != entry.hash]
    others += [each for each in snapshot.witnesses if each not in others and each != entry.hash]
    for other in others[:3]:
        known = snapshot.looks.get(other)
        if known is None:
            return Plan(Reason.GONE, needs=(NeedLook(other),))
        if known.key is not None:
            spent = snapshot.last_spent.get(entry.hash)
            return Plan(Reason.GONE, Record(edits.KeyRemoved(entry.hash, spent)))
    return Plan.stopped_by(Finding(Reason.WRONG_ACCOUNT, "", entry.hash))


def _remove(snapshot: Snapshot, entry: RetiringKey, wished: Wish, key: IssuedKey) -> Plan:
    """Plan the disable or the delete that a fresh look allows."""
    if entry.never_served and snapshot.marker_of(key) is None:
        return Plan.stopped_by(Finding(Reason.NOT_OURS, "", entry.hash))
    if entry.never_served and key.last_used_at is not None:
        return Plan(Reason.MAYBE_SERVED, Record(edits.was_served(entry.hash)))
    value = snapshot.secret.value
    if value is not None and value.sha256 == entry.value_sha256:
        return Plan(Reason.STILL_SERVED, Record(edits.ServedThere(entry.hash)))
    if wished.should is Should.GONE:
        if not key.disabled:
            return Plan(Reason.ENABLED_BY_HAND, Record(edits.enabled_by_hand(entry.hash)))
        claim = claim_for(snapshot, ClaimKind.DELETE, wished.why, entry.hash)
        return Plan(wished.why, Delete(claim, entry.secret))
    if key.disabled:
        # Somebody disabled it already; its quarantine counts from when that was seen.
        return Plan(wished.why, Record(edits.KeyDisabled(entry.hash, snapshot.late_now)))
    claim = claim_for(snapshot, ClaimKind.DISABLE, wished.why, entry.hash)
    return Plan(wished.why, Disable(claim, entry.secret), urgent=entry.compromised)


def findings_about(snapshot: Snapshot, entry: RetiringKey, why: Reason) -> tuple[Finding, ...]:
    """Return what a person should see of an old key that is left alone."""
    if why is Reason.SECRET_RECREATED:
        return (_secret_recreated(snapshot, entry),) if snapshot.secret.live else ()
    if why not in (Reason.BLOCKED, Reason.ENABLED_BY_HAND, Reason.LEFT_BEHIND):
        return ()
    if why is Reason.BLOCKED and (used := used_elsewhere(snapshot, entry)):
        return (used,)
    if why is Reason.BLOCKED and _was_just_restarted(snapshot, entry):
        return (_grace_keeps_restarting(snapshot, entry),)
    retire = f"`rotator retire {snapshot.target.name} {entry.hash[:12]}` disables it."
    if why is Reason.BLOCKED:
        at, reads = entry.last_used_at, "Let the application read its key again"
        last = f"It was last used on {at:%Y-%m-%d at %H:%M} UTC. " if at is not None else ""
        retire = f"{last}{reads}: then rotator disables the old one. If you do not know that use, {retire}"
    if why is Reason.LEFT_BEHIND:
        known = snapshot.target.configured  # else no command takes its name
        retire = (
            f"When it is not used any more, remove it from {entry.secret}, then {retire}"
            if known
            else ""
        )
    return (Finding(why, retire, entry.hash),)


def _was_just_restarted(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether the grace period restarted too recently for the key to count as unused."""
    policy = durations(snapshot)
    earliest_proof = entry.since + policy.grace + policy.quiet_for
    return entry.first_since is not None and snapshot.safe_now < earliest_proof


def _grace_keeps_restarting(snapshot: Snapshot, entry: RetiringKey) -> Finding:
    detail = (
        f"It counts as used because another writer changed {entry.secret.path}, and a version that "
        f"rotator did not see may have served the key. Its grace period last restarted on "
        f"{entry.since:%Y-%m-%d at %H:%M} UTC. Stop that writer, or let rotator read every version: "
        f"it reads up to {VERSIONS_READ} new versions per poll, if the secret's `max_versions` keeps "
        f"them. If no application uses the key, {_how_to_disable(snapshot, entry)}."
    )
    return Finding(Reason.BLOCKED, detail, entry.hash)


def _secret_recreated(snapshot: Snapshot, entry: RetiringKey) -> Finding:
    detail = (
        f"If {entry.secret.path} was moved, configure the new path as a target and rotate that target. "
        f"When no application uses the old key, {_how_to_disable(snapshot, entry)}."
    )
    return Finding(Reason.SECRET_RECREATED, detail, entry.hash)


def _how_to_disable(snapshot: Snapshot, entry: RetiringKey) -> str:
    if snapshot.target.configured:
        return f"run `rotator retire {snapshot.target.name} {entry.hash[:12]}`"
    return "disable it in OpenRouter's console"  # commands only accept configured targets
