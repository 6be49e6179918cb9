"""Explains what a rotation and an old key wait for, for the log and the audit trail."""

from collections.abc import Iterator
from datetime import datetime

from rotator.core.ledger.activity_reads import get_activity_time
from rotator.core.ledger.extensions import Extension
from rotator.core.ledger.model import Ledger, RetiringKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.retirement import find_retirement_blocker
from rotator.core.reasons import SCHEDULED_REASONS, Reason
from rotator.core.rules.deadline import CLOSED_WINDOW_CAUSE
from rotator.core.rules.desired_state import compute_desired_state
from rotator.core.rules.drain import (
    RetirementProgress,
    RetirementStage,
    compute_next_lookup_time,
    was_idle_at_last_check,
)
from rotator.core.rules.old_keys import get_retirement_policy
from rotator.core.rules.spending_readings import get_idle_duration_after_late_use, is_spending_late
from rotator.core.rules.switching.evidence import describe_proof, is_awaiting_switch
from rotator.core.rules.switching.forecast import describe_forecast
from rotator.core.scheduling.durations import format_duration
from rotator.core.scheduling.timestamps import format_whole_seconds
from rotator.core.scheduling.windows import find_next_opening
from rotator.core.target import DeadlineAction
from rotator.structs import Frozen


class Wait(Frozen):
    """Why an old key stays enabled after its grace period.

    Attributes:
        cause: sentences that name the setting. They are the same for as long as the cause is.
        until: the earliest time at which the wait can end, or None if that is unknown.
        forecast: sentences on a later or an earlier end than `until`, or "".
        is_idle: whether the key waits only for a newer key to be used. Then `cause` says so,
            and `until` is not the end of the wait.
    """

    key: str
    reason: Reason
    cause: str
    until: datetime | None = None
    forecast: str = ""
    is_idle: bool = False


def explain_due_time(snapshot: Snapshot, reason: Reason) -> str:
    """Return the settings that decide when the served key is replaced."""
    policy = snapshot.target.policy
    cause = f"`{reason}`"
    if reason is Reason.CRON:
        cause = f"`cron`, with a `min_age` of {format_duration(policy.min_age)}"
    elif reason is Reason.ADOPTED:
        when = (
            "within `every`, or a week if that is shorter" if policy.cron is None else "by `cron`"
        )
        if snapshot.settings.adopt_over is not None:
            when = "within `daemon.adopt_over`"
        cause = f"a key that was already overdue is replaced {when}"
    modifiers = {
        "max_age": reason is Reason.ADOPTED and policy.max_age,
        "jitter": policy.jitter,
        "windows": policy.windows,
        "blackouts": policy.blackouts,
    }
    names = ", ".join(f"`{name}`" for name, is_set in modifiers.items() if is_set)
    return f"{cause}; subject to {names}" if names and reason in SCHEDULED_REASONS else cause


def list_new_grace_periods(
    snapshot: Snapshot, before: Ledger | None
) -> Iterator[tuple[RetiringKey, datetime]]:
    """Yield the key and the end of each grace period that has begun or restarted since `before`."""
    if snapshot.delivers_key and snapshot.ledger.is_delivery_pending:
        return  # The delivery starts the grace period.
    for entry in _list_waiting_keys(snapshot.ledger):
        earlier = before.find_retiring_key(entry.hash) if before is not None else None
        if earlier is not None and (earlier.since, earlier.removal) == (entry.since, entry.removal):
            continue
        progress = compute_desired_state(snapshot, entry)
        if isinstance(progress, RetirementProgress) and progress.stage is RetirementStage.GRACE:
            assert progress.until is not None
            yield entry, progress.until


def list_timed_stages(
    snapshot: Snapshot,
) -> Iterator[tuple[RetiringKey, RetirementStage, datetime]]:
    """Yield each key that is in its grace period or its quarantine, with that stage and its end."""
    for entry in snapshot.ledger.retiring:
        progress = compute_desired_state(snapshot, entry)
        if not isinstance(progress, RetirementProgress) or progress.until is None:
            continue
        if progress.stage in (RetirementStage.GRACE, RetirementStage.QUARANTINE):
            yield entry, progress.stage, progress.until


def list_drain_waits(snapshot: Snapshot, ledger: Ledger) -> Iterator[Wait]:
    """Yield the wait of each key that a recorded drain check has not shown to be unused.

    The causes follow from the ledger, so a process can tell which of them an earlier one has seen.
    """
    for entry in _list_waiting_keys(ledger):
        if (until := find_drain_end(snapshot, ledger, entry)) is not None:
            yield _build_drain_wait(snapshot, entry, until)
        elif _is_activity_failing(ledger, entry):
            cause = (
                "It counts as used while its activity cannot be read, and `drain.deadline` applies."
            )
            yield Wait(entry.hash, Reason.STILL_USED, cause)


def find_drain_end(snapshot: Snapshot, ledger: Ledger, entry: RetiringKey) -> datetime | None:
    """Return the earliest end of a key's drain, or None if no recorded drain check shows one."""
    policy = get_retirement_policy(snapshot)
    is_checked = entry.checked_at is not None and entry.checked_at >= entry.since + policy.grace
    if not is_checked or not entry.is_awaiting_disable or _is_activity_failing(ledger, entry):
        return None
    until = compute_next_lookup_time(entry, policy)
    if entry.last_used_at is None:
        until = max(until, entry.since + policy.grace + policy.quiet_for)
    if policy.then is DeadlineAction.DISABLE and entry.created_by_rotator:
        until = min(until, entry.get_drain_deadline(policy))
    return until


def _is_activity_failing(ledger: Ledger, entry: RetiringKey) -> bool:
    return get_activity_time(ledger, Extension.ACTIVITY_LAST_FAILURE, entry.hash) is not None


def list_postponed_steps(snapshot: Snapshot) -> Iterator[Wait]:
    """Yield the wait of each key whose drain check or disable is due, although the plan is idle."""
    now = snapshot.earliest_now
    for entry in _list_waiting_keys(snapshot.ledger):
        lookup = snapshot.lookups.get(entry.hash)
        desired = compute_desired_state(snapshot, entry, lookup.key if lookup else None)
        if not desired.is_due(now):
            continue
        if blocker := find_retirement_blocker(snapshot, entry, desired, None):
            # A finding that needs attention and a failure have their own lines.
            if not blocker.attention and blocker.reason is not Reason.BACKING_OFF:
                yield Wait(entry.hash, blocker.reason, blocker.sentence)
        elif (opening := find_next_opening(snapshot.target.policy, now)) > now:
            yield Wait(entry.hash, Reason.NOT_DUE, CLOSED_WINDOW_CAUSE, opening)


def _list_waiting_keys(ledger: Ledger) -> list[RetiringKey]:
    return [entry for entry in ledger.retiring if entry.is_awaiting_disable]


def _build_drain_wait(snapshot: Snapshot, entry: RetiringKey, until: datetime) -> Wait:
    is_idle = was_idle_at_last_check(entry, get_retirement_policy(snapshot))
    forecast = describe_forecast(snapshot, entry, None if is_idle else until, format_whole_seconds)
    if is_idle and forecast:
        return Wait(entry.hash, Reason.STILL_USED, forecast, until, is_idle=True)
    return Wait(entry.hash, Reason.STILL_USED, _explain_drain(snapshot, entry), until, forecast)


def _explain_drain(snapshot: Snapshot, entry: RetiringKey) -> str:
    policy = get_retirement_policy(snapshot)
    quiet_for = f"{format_duration(policy.quiet_for)} (`drain.quiet_for`)"
    if entry.last_used_at is not None and entry.last_used_at > entry.since:
        evidence = "It was used after it was replaced"
    elif entry.usage and is_spending_late(entry, policy):
        evidence = "Its spending may include use after it was replaced"
    else:
        evidence = ""
    if evidence:
        idle = get_idle_duration_after_late_use(policy)
        setting = (
            "`drain.deadline`" if idle == policy.deadline else "`grace` plus `drain.quiet_for`"
        )
        cause = f"{evidence}, so it must be idle for {format_duration(idle)} ({setting})."
    elif entry.last_used_at is not None:
        cause = f"It must be idle for {quiet_for}."
    elif (entry.checked_at or entry.since) < entry.since + policy.grace + policy.quiet_for:
        cause = f"OpenRouter reports no last use, so it must be idle for another {quiet_for}."
    else:
        cause = (
            "OpenRouter reports no last use, so nothing proves that it is idle (`drain.evidence`)."
        )
    if is_awaiting_switch(snapshot, entry, policy):
        proof = describe_proof(snapshot, entry)
        cause += f" The new key must also make {proof}, to show that the application has switched."
    return cause
