"""The life of an old key: grace, drain, disable, quarantine, delete.

One plan disables or deletes at most one key, under a claim of its own. A look that proves nothing yet
is recorded, so that the next one can be spaced. `rotator.core.rules.drain` says when what is due.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from datetime import datetime

from rotator.core.formatting import format_names
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, RemovalMode, RetiringKey
from rotator.core.model.actions import (
    DeleteOldKey,
    DisableOldKey,
    Finding,
    NeedKeyLookup,
    Plan,
    UpdateLedger,
)
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION, Snapshot
from rotator.core.model.untracked_keys import check_untracked_keys
from rotator.core.planner.claims import build_claim
from rotator.core.planner.recovery import MAX_VERSIONS_PER_POLL
from rotator.core.reasons import Reason
from rotator.core.rules.conditions import (
    check_backoff,
    check_clock_skew,
    check_foreign_value,
    check_no_live_version,
    check_target_held,
    compute_blocker_expiry,
)
from rotator.core.rules.desired_state import compute_desired_state
from rotator.core.rules.drain import DesiredState, KeyState, get_retirement_policy
from rotator.core.rules.shared_keys import check_key_used_elsewhere
from rotator.core.rules.spending_readings import (
    apply_reading,
    compute_baseline_reading_time,
    has_spending_grown,
)
from rotator.core.scheduling.windows import find_next_opening


def plan_retirement(snapshot: Snapshot, blocker: Finding | None = None) -> Plan:
    """Plan the next look, disable or delete, or say when there will be one.

    Args:
        blocker: what is wrong with the served key, so that old keys stay as they are unless an
            operator retired them or called them compromised; None if all is well.
    """
    findings: list[Finding] = []
    wakes: list[datetime] = []
    served = snapshot.ledger.served
    for entry in snapshot.ledger.retiring:
        if served is not None and served.hash == entry.hash:
            continue  # no edit leaves it so, but a person who edits the ledger might
        answer = _plan_retiring_key(snapshot, entry, blocker)
        if answer.action is not None or answer.needs:
            return replace(answer, findings=(*findings, *answer.findings))
        findings.extend(answer.findings)
        if answer.wake_at is not None:
            wakes.append(answer.wake_at)
    return Plan(Reason.NOT_DUE, findings=tuple(findings), wake_at=min(wakes, default=None))


def _plan_retiring_key(snapshot: Snapshot, entry: RetiringKey, standstill: Finding | None) -> Plan:
    """Plan the next thing for one retiring key."""
    safe, asked = snapshot.earliest_now, snapshot.lookups.get(entry.hash)
    wished, used = compute_desired_state(snapshot, entry), None
    if wished.why is Reason.SECRET_RECREATED and (ended := _plan_if_invalid(snapshot, entry)):
        return ended
    if asked and wished.state is KeyState.UNCHANGED and wished.is_due(safe):
        used = asked.key  # else the look was made for another reason
        wished = compute_desired_state(snapshot, entry, used)
    if wished.is_due(safe):
        if stop := _find_retirement_blocker(snapshot, entry, wished, standstill):
            return Plan.from_blocker(stop, wake_at=compute_blocker_expiry(snapshot, stop))
        opens = _find_next_allowed_time(snapshot, entry, wished)
        if opens > safe:
            return Plan(Reason.NOT_DUE, wake_at=_to_local_wake_time(snapshot, opens))
        if asked is None:
            return Plan(wished.why, needs=(NeedKeyLookup(entry.hash),))
        if asked.key is None:
            return _plan_missing_key(snapshot, entry)
        return _plan_disable_or_delete(snapshot, entry, wished, asked.key)
    findings = check_retiring_key(snapshot, entry, wished.why)
    if used is not None:
        return Plan(wished.why, _build_reading_update(snapshot, entry, used), findings=findings)
    until, deadline = wished.until, entry.get_drain_deadline(get_retirement_policy(snapshot))
    if until is not None and _should_take_readings(snapshot, entry, wished, standstill):
        settled_at = compute_baseline_reading_time(entry, get_retirement_policy(snapshot), safe)
        is_due = settled_at is not None and settled_at <= safe
        if is_due and asked is None:
            return Plan(wished.why, needs=(NeedKeyLookup(entry.hash),))
        look = snapshot.find_lookup(entry.hash)
        if look and look.key and (is_due or _is_worth_recording(snapshot, entry, look.key)):
            return Plan(
                wished.why, _build_reading_update(snapshot, entry, look.key), findings=findings
            )
        if settled_at is not None and not is_due:
            until = min(until, settled_at)
    if until is not None and entry.first_since is not None and safe < deadline:
        until = min(until, deadline)  # the deadline can fall within a restarted grace period
    wake = _to_local_wake_time(snapshot, until) if until is not None else None
    return Plan(wished.why, findings=findings, wake_at=wake)


def _should_take_readings(
    snapshot: Snapshot, entry: RetiringKey, wished: DesiredState, standstill: Finding | None
) -> bool:
    """Return whether to record a waiting key's spending although no decision about it is due."""
    if snapshot.request is not None or not snapshot.may_read_values:
        return False
    if wished.state is not KeyState.UNCHANGED or entry.disabled_at is not None:
        return False
    # A key that another field serves spends for as long as it is served there.
    return not (
        check_key_used_elsewhere(snapshot, entry)
        or _find_retirement_blocker(snapshot, entry, wished, standstill)
    )


def _is_worth_recording(snapshot: Snapshot, entry: RetiringKey, key: IssuedKey) -> bool:
    """Return whether a reading that was not asked for, usually from a key listing, is news.

    The wait for unchanged spending starts when growth is recorded, so growth is recorded early. An
    equal or lower total is ignored, because a listing may be older than the recorded reading.
    """
    if entry.usage is None:
        return bool(key.usage)
    recorded_at = entry.looked_at or entry.since
    # The pause grows with the key's age, so that a key in use for months does not flood its ledger.
    pause = max(get_retirement_policy(snapshot).quiet_for / 2, (recorded_at - entry.since) / 8)
    return has_spending_grown(entry, key) and snapshot.earliest_now >= recorded_at + pause


def _build_reading_update(snapshot: Snapshot, entry: RetiringKey, key: IssuedKey) -> UpdateLedger:
    read = apply_reading(entry, key, get_retirement_policy(snapshot), snapshot.latest_now)
    return UpdateLedger(edits.record_usage_reading(read, snapshot.earliest_now))


def _plan_if_invalid(snapshot: Snapshot, entry: RetiringKey) -> Plan | None:
    """Plan to stop waiting for an operator if the key was disabled or deleted, or has expired."""
    asked = snapshot.lookups.get(entry.hash)
    if snapshot.is_key_valid(entry.hash) or (asked is None and snapshot.listing is None):
        return None
    if asked is None:
        return Plan(Reason.SECRET_RECREATED, needs=(NeedKeyLookup(entry.hash),))
    if asked.key is None:
        return _plan_missing_key(snapshot, entry)
    if asked.key.disabled:
        return Plan(
            Reason.DISABLED, UpdateLedger(edits.RecordKeyDisabled(entry.hash, snapshot.latest_now))
        )
    if entry.secret_recreated:  # otherwise the mark is in another target's ledger
        return Plan(Reason.EXPIRED, UpdateLedger(edits.clear_secret_recreated(entry.hash)))
    return None


def _to_local_wake_time(snapshot: Snapshot, until: datetime) -> datetime:
    """Return the local time at which a wait that the earlier clock judges will be over."""
    return snapshot.now + (until - snapshot.earliest_now) + VAULT_CLOCK_RESOLUTION


def _find_retirement_blocker(
    snapshot: Snapshot, entry: RetiringKey, wished: DesiredState, standstill: Finding | None
) -> Finding | None:
    """Return what keeps a key from being looked at, disabled or deleted, or None."""
    if wished.state is not KeyState.UNCHANGED and (
        used := check_key_used_elsewhere(snapshot, entry)
    ):
        return used
    if (
        snapshot.unreadable_peers
        and wished.state is not KeyState.UNCHANGED
        and not entry.compromised
    ):
        return build_unreadable_peers_finding(snapshot.unreadable_peers)
    if entry.compromised and wished.state is KeyState.DISABLED:
        return None
    if (
        stop := check_foreign_value(snapshot)
        or check_no_live_version(snapshot)
        or check_clock_skew(snapshot)
    ):
        return stop
    if entry.never_served:
        # Cleaning up after a failed rotation must not wait until the next one fails too.
        return check_target_held(snapshot)
    if entry.removal is RemovalMode.AT_ONCE and wished.state is KeyState.DISABLED:
        return None
    if standstill is None:  # a copy of this state may serve the key
        standstill = next(iter(check_untracked_keys(snapshot)), None)
    return standstill or check_target_held(snapshot) or check_backoff(snapshot)


def build_unreadable_peers_finding(names: Collection[str]) -> Finding:
    """Return what a key waits for that another target may serve."""
    return Finding(Reason.OTHERS_UNREAD, f"It waits for {format_names(sorted(names))}.")


def _find_next_allowed_time(
    snapshot: Snapshot, entry: RetiringKey, wished: DesiredState
) -> datetime:
    """Return when windows and blackouts allow a key to be disabled (or looked at for that)."""
    hurried = entry.removal is RemovalMode.AT_ONCE
    if wished.state is KeyState.DELETED or hurried or not snapshot.target.is_configured:
        return snapshot.earliest_now
    return find_next_opening(snapshot.target.policy, snapshot.earliest_now)


def _plan_missing_key(snapshot: Snapshot, entry: RetiringKey) -> Plan:
    """Plan for a key that OpenRouter does not know, once another key proves the account right."""
    served = snapshot.ledger.served
    others = [served.hash] if served is not None else []
    others += [each.hash for each in snapshot.ledger.retiring if each.hash != entry.hash]
    others += [each for each in snapshot.canary_keys if each not in others and each != entry.hash]
    for other in others[:3]:
        known = snapshot.lookups.get(other)
        if known is None:
            return Plan(Reason.GONE, needs=(NeedKeyLookup(other),))
        if known.key is not None:
            spent = snapshot.last_spending.get(entry.hash)
            return Plan(Reason.GONE, UpdateLedger(edits.RecordKeyDeleted(entry.hash, spent)))
    return Plan.from_blocker(Finding(Reason.WRONG_ACCOUNT, "", entry.hash))


def _plan_disable_or_delete(
    snapshot: Snapshot, entry: RetiringKey, wished: DesiredState, key: IssuedKey
) -> Plan:
    """Plan the disable or the delete that a fresh look allows."""
    if entry.never_served and snapshot.find_own_marker(key) is None:
        return Plan.from_blocker(Finding(Reason.NOT_OURS, "", entry.hash))
    if entry.never_served and key.last_used_at is not None:
        return Plan(Reason.MAYBE_SERVED, UpdateLedger(edits.mark_maybe_served(entry.hash)))
    value = snapshot.secret.value
    if value is not None and value.sha256 == entry.value_sha256:
        return Plan(Reason.STILL_SERVED, UpdateLedger(edits.MarkLeftBehind(entry.hash)))
    if wished.state is KeyState.DELETED:
        if not key.disabled:
            return Plan(
                Reason.ENABLED_BY_HAND, UpdateLedger(edits.mark_manually_enabled(entry.hash))
            )
        claim = build_claim(snapshot, ClaimKind.DELETE, wished.why, entry.hash)
        return Plan(wished.why, DeleteOldKey(claim, entry.secret))
    if key.disabled:
        # Somebody disabled it already; its quarantine counts from when that was seen.
        return Plan(
            wished.why, UpdateLedger(edits.RecordKeyDisabled(entry.hash, snapshot.latest_now))
        )
    claim = build_claim(snapshot, ClaimKind.DISABLE, wished.why, entry.hash)
    return Plan(wished.why, DisableOldKey(claim, entry.secret), urgent=entry.compromised)


def check_retiring_key(snapshot: Snapshot, entry: RetiringKey, why: Reason) -> tuple[Finding, ...]:
    """Return what a person should see of an old key that is left alone."""
    if why is Reason.SECRET_RECREATED:
        return (_build_secret_recreated_finding(snapshot, entry),) if snapshot.secret.live else ()
    if why not in (Reason.BLOCKED, Reason.ENABLED_BY_HAND, Reason.LEFT_BEHIND):
        return ()
    if why is Reason.BLOCKED and (used := check_key_used_elsewhere(snapshot, entry)):
        return (used,)
    if why is Reason.BLOCKED and _was_grace_just_restarted(snapshot, entry):
        return (_build_grace_restart_finding(snapshot, entry),)
    retire = f"`rotator retire {snapshot.target.name} {entry.hash[:12]}` disables it."
    if why is Reason.BLOCKED:
        at, reads = entry.last_used_at, "Let the application read its key again"
        last = f"It was last used on {at:%Y-%m-%d at %H:%M} UTC. " if at is not None else ""
        retire = f"{last}{reads}: then rotator disables the old one. If you do not know that use, {retire}"
    if why is Reason.LEFT_BEHIND:
        known = snapshot.target.is_configured  # else no command takes its name
        retire = (
            f"When it is not used any more, remove it from {entry.secret}, then {retire}"
            if known
            else ""
        )
    return (Finding(why, retire, entry.hash),)


def _was_grace_just_restarted(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether the grace period restarted too recently for the key to count as unused."""
    policy = get_retirement_policy(snapshot)
    earliest_proof = entry.since + policy.grace + policy.quiet_for
    return entry.first_since is not None and snapshot.earliest_now < earliest_proof


def _build_grace_restart_finding(snapshot: Snapshot, entry: RetiringKey) -> Finding:
    detail = (
        f"It counts as used because another writer changed {entry.secret.path}, and a version that "
        f"rotator did not see may have served the key. Its grace period last restarted on "
        f"{entry.since:%Y-%m-%d at %H:%M} UTC. Stop that writer, or let rotator read every version: "
        f"it reads up to {MAX_VERSIONS_PER_POLL} new versions per poll, if the secret's `max_versions` keeps "
        f"them. If no application uses the key, {_format_disable_hint(snapshot, entry)}."
    )
    return Finding(Reason.BLOCKED, detail, entry.hash)


def _build_secret_recreated_finding(snapshot: Snapshot, entry: RetiringKey) -> Finding:
    detail = (
        f"If {entry.secret.path} was moved, configure the new path as a target and rotate that target. "
        f"When no application uses the old key, {_format_disable_hint(snapshot, entry)}."
    )
    return Finding(Reason.SECRET_RECREATED, detail, entry.hash)


def _format_disable_hint(snapshot: Snapshot, entry: RetiringKey) -> str:
    if snapshot.target.is_configured:
        return f"run `rotator retire {snapshot.target.name} {entry.hash[:12]}`"
    return "disable it in OpenRouter's console"  # commands only accept configured targets
