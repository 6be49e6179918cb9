"""Findings for retiring keys that need an operator, with advice on what to do about each."""

from datetime import datetime

from rotator.core.formatting import capitalize_first, format_names, short_hash
from rotator.core.ledger.model import RetiringKey
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.recovery import MAX_VERSIONS_PER_POLL
from rotator.core.reasons import Reason
from rotator.core.rules.drain import is_only_awaiting_proof
from rotator.core.rules.drain_activity import find_activity_retry_time
from rotator.core.rules.old_keys import (
    apply_observed_reading,
    describe_expiry,
    find_observed_stop,
    get_retirement_policy,
)
from rotator.core.rules.shared_keys import check_key_used_elsewhere
from rotator.core.rules.spending_readings import (
    get_idle_duration_after_late_use,
    get_spending_unchanged_time,
    is_spending_late,
)
from rotator.core.rules.switching.evidence import find_free_use, is_awaiting_switch
from rotator.core.rules.switching.findings import OLD_KEY_RUNBOOK, advise_on_push, advise_restart
from rotator.core.rules.switching.proof_wait import (
    awaits_own_proof,
    is_awaiting_proof,
    list_awaited_peers,
)
from rotator.core.scheduling.durations import format_duration


def check_retiring_key(
    snapshot: Snapshot, entry: RetiringKey, reason: Reason
) -> tuple[Finding, ...]:
    """Return a finding, with advice, if a retiring key cannot proceed without an operator.

    Args:
        reason: why the key is in its current stage.
    """
    if find_observed_stop(snapshot, entry) and reason is not Reason.LEFT_BEHIND:
        return ()  # These findings say that the key is enabled.
    if reason is Reason.SECRET_RECREATED:
        return (_build_secret_recreated_finding(snapshot, entry),) if snapshot.secret.live else ()
    if reason not in (Reason.BLOCKED, Reason.ENABLED_BY_HAND, Reason.LEFT_BEHIND):
        return ()
    if reason is Reason.BLOCKED and (used_elsewhere := check_key_used_elsewhere(snapshot, entry)):
        return (used_elsewhere,)
    if reason is Reason.BLOCKED and _was_grace_just_restarted(snapshot, entry):
        return (_build_grace_restart_finding(snapshot, entry),)
    retire = f"run `rotator retire {snapshot.target.name} {short_hash(entry.hash)}`"
    advice = f"To disable it again, {retire}."
    if reason is Reason.BLOCKED:
        advice = _advise_on_blocked_key(snapshot, entry) + describe_expiry(snapshot, entry)
    if reason is Reason.LEFT_BEHIND:
        is_configured = snapshot.target.is_configured  # commands only accept configured targets
        advice = (
            f"When it is no longer used, remove it from {entry.secret}, then {retire} to disable it."
            if is_configured
            else ""
        )
    return (Finding(reason, advice, entry.hash),)


def _advise_on_blocked_key(snapshot: Snapshot, entry: RetiringKey) -> str:
    """Return a blocked key's last use, what ends the block, and when `retire` is safe.

    `retire` always has a condition, because it cuts off any application that still has the key.
    """
    retire = f"`rotator retire {snapshot.target.name} {short_hash(entry.hash)}`"
    # A run names the recorded use, or its finding would change with each poll of a busy key.
    shown = entry if snapshot.may_read_values else apply_observed_reading(snapshot, entry)
    used_at = shown.last_used_at
    last_use = f"It was last used on {used_at:%Y-%m-%d at %H:%M} UTC" if used_at else ""
    if find_activity_retry_time(snapshot.ledger, entry.hash, snapshot.earliest_now):
        cause = (
            "OpenRouter failed to report the key's activity, so rotator cannot prove that the key "
            f"is unused, and will retry. If no application needs the key, run {retire}."
        )
        return f"{last_use}. {cause}" if last_use else cause
    if is_only_awaiting_proof(snapshot, entry):
        return f"{last_use or 'It is idle'}. {_advise_on_idle_application(snapshot, entry)} Then run {retire}."
    if idle_since := _find_unproven_idle_start(snapshot, entry):
        wait = format_duration(get_idle_duration_after_late_use(get_retirement_policy(snapshot)))
        return (
            f"It was last used on {idle_since:%Y-%m-%d at %H:%M} UTC, but rotator read its spending "
            f"only later. To prove the key unused, that spending must stay unchanged for {wait}. "
            f"If no application needs the key, run {retire} to disable it now."
        )
    action = advise_restart(snapshot)
    outlook = f"waits until only the new key is in use. See {OLD_KEY_RUNBOOK}"
    if snapshot.target.is_customer:
        action = "give the customer the new key, or make your application read it"
        if not awaits_own_proof(snapshot, entry):
            outlook = "disables the key once it is idle"
    elif entry.is_named_by_operator:
        action = "`--replaces` named it, so give its users the new key"
    step = f"{last_use}: {action}" if last_use else capitalize_first(action)
    condition = "you do not recognize that use" if last_use else "no application needs the key"
    return f"{step}. If {condition}, disable the key with {retire}. Otherwise, rotator {outlook}."


def _find_unproven_idle_start(snapshot: Snapshot, entry: RetiringKey) -> datetime | None:
    """Return a long idle key's last use if only a second reading is missing, as after downtime."""
    policy = get_retirement_policy(snapshot)
    key = snapshot.find_key(entry.hash)
    entry = apply_observed_reading(snapshot, entry)
    used_at = entry.last_used_at
    # A use that only the spending has proved is a lower bound, so the key may still be busy.
    if key is None or used_at is None or used_at != key.last_used_at:
        return None
    if is_awaiting_switch(snapshot, entry, policy) or is_awaiting_proof(snapshot, entry):
        return None  # The application may only be idle, and still have the key.
    wait = get_idle_duration_after_late_use(policy)
    read_at = get_spending_unchanged_time(entry)
    if read_at is None or snapshot.earliest_now >= read_at + wait:
        return None
    return used_at if is_spending_late(entry, policy) and read_at - used_at >= wait else None


def _advise_on_idle_application(snapshot: Snapshot, entry: RetiringKey) -> str:
    proof = "been used since" if find_free_use(snapshot, entry) else "made a paid request"
    if awaits_own_proof(snapshot, entry):
        step = f"If the application still runs, {advise_on_push(snapshot) or 'restart it'}."
        if snapshot.target.is_customer:
            step = "If the customer has not left, give the customer the new key."
        return f"No newer key has {proof}. {step}"
    peers = sorted(peer.target.name for peer in list_awaited_peers(snapshot, entry))
    owner = format_names(peers) if peers else "another target that had it"
    return f"No newer key of {owner} has {proof}. If that application still runs, restart it."


def _was_grace_just_restarted(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether the grace period restarted too recently for the key to count as unused."""
    policy = get_retirement_policy(snapshot)
    earliest_proof = entry.since + policy.grace + policy.quiet_for
    return entry.first_since is not None and snapshot.earliest_now < earliest_proof


def _build_grace_restart_finding(snapshot: Snapshot, entry: RetiringKey) -> Finding:
    """Return the finding for a key that is past its deadline because its grace period restarted."""
    detail = (
        f"It counts as used because another writer changed {entry.secret.path}, and a version that "
        f"rotator did not see may have served the key. Its grace period last restarted on "
        f"{entry.since:%Y-%m-%d at %H:%M} UTC. Stop that writer, or let rotator read every version: "
        f"it reads up to {MAX_VERSIONS_PER_POLL} new versions per poll, if the secret's `max_versions` keeps "
        f"them. If no application uses the key, {_format_disable_hint(snapshot, entry)}."
    )
    return Finding(Reason.BLOCKED, detail, entry.hash)


def _build_secret_recreated_finding(snapshot: Snapshot, entry: RetiringKey) -> Finding:
    """Return the finding for an old key that stays enabled because its secret may have moved."""
    detail = (
        f"If {entry.secret.path} was moved, configure the new path as a target and rotate that target. "
        f"When no application uses the old key, {_format_disable_hint(snapshot, entry)}."
    )
    return Finding(Reason.SECRET_RECREATED, detail, entry.hash)


def _format_disable_hint(snapshot: Snapshot, entry: RetiringKey) -> str:
    """Return the clause that tells an operator how to disable a retiring key."""
    if snapshot.target.is_configured:
        return f"run `rotator retire {snapshot.target.name} {short_hash(entry.hash)}`"
    return "disable it in OpenRouter's console"  # commands only accept configured targets
