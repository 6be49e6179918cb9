"""The labels under which the status page and a terminal show a target and its old keys."""

from collections import Counter
from collections.abc import Callable
from datetime import datetime

from rotator.core.formatting import format_time_until
from rotator.core.ledger.model import FailureRecord
from rotator.core.reasons import SEVERITY_BY_STATE, Reason, Severity, TargetState
from rotator.core.rules.delivery_retries import advise_delivery
from rotator.core.rules.drain import RetirementStage
from rotator.core.status.target_status import RetiringKeyStatus, TargetStatus
from rotator.core.target import AccessState

OUTAGE_LABEL = "outage"
"""What a view shows, counts and filters like a state. A target in any state can have an outage."""

REJECTED_LABEL = "rejected"
"""The same for an active target that cannot spend, although its state looks healthy."""

SEVERITY_BY_LABEL: dict[str, Severity] = {
    OUTAGE_LABEL: Severity.ERROR,
    REJECTED_LABEL: Severity.WARNING,
    **{state: SEVERITY_BY_STATE[state] for state in TargetState},
}

_WORKING_STAGES = frozenset(
    {
        RetirementStage.GRACE,
        RetirementStage.DRAIN,
        RetirementStage.LOOK,
        RetirementStage.BLOCKED,
        RetirementStage.DISABLE,
    }
)


def get_stage(status: TargetStatus, old: RetiringKeyStatus) -> RetirementStage:
    """Return the stage that views show. The planner's stages assume that an enabled key works."""
    key_hash, expires_at, now = old.key.hash, old.key.expires_at, status.observed_at
    has_expired = expires_at is not None and now is not None and expires_at <= now
    is_lost = key_hash in status.lost_key_warnings or key_hash in status.old_key_outages
    if old.progress.stage in _WORKING_STAGES and (old.stop or is_lost or has_expired):
        return RetirementStage.REJECTED
    return old.progress.stage


def count_old_keys(status: TargetStatus, get_label: Callable[[RetirementStage], str]) -> str:
    """Return how many old keys are in each stage, such as ``1 grace, 1 quarantine``, or ""."""
    counts = Counter(get_label(get_stage(status, old)) for old in status.retiring)
    labels = dict.fromkeys(map(get_label, RetirementStage))
    return ", ".join(f"{counts[label]} {label}" for label in labels if counts[label])


def list_labels(row: TargetStatus) -> tuple[str, ...]:
    """Return a target's labels. The first decides its color, and under which label it is counted."""
    if not row.outages and not _hides_stop(row):
        return (row.state,)
    label = OUTAGE_LABEL if row.outages else REJECTED_LABEL
    return (label,) if row.state is TargetState.OK else (label, row.state)


def _hides_stop(row: TargetStatus) -> bool:
    if not row.findings or SEVERITY_BY_STATE[row.state] is not Severity.OK:
        return False
    return row.access is AccessState.ACTIVE and row.stop is not None


def describe_retry(
    status: TargetStatus, failure: FailureRecord, now: datetime, *, has_just_run: bool = False
) -> tuple[str, str]:
    """Return the advice for a failure after a space, or "", and when it is retried."""
    retry = f"Next retry {format_time_until(failure.next_try, now)}."
    advice = ""
    if status.is_retry_held:
        retry = f"The hold stops the retries; `rotator deliver {status.target.name}` retries now."
    elif not status.is_retried:
        retry = "No rotation is due, so rotator does not retry a failed command. Run it again."
    elif (claim_end := status.claim_expires_at) and claim_end > max(now, failure.next_try):
        retry = f"Next retry {format_time_until(claim_end, now)}, when the claim expires."
    elif failure.next_try <= now:
        retry = "A retry is due; `rotator run --once` retries now."
        if status.claim is not None:
            retry = "`rotator run --once` recovers the interrupted change, and a retry follows."
        if has_just_run:
            retry = f"The retry is postponed; see `rotator status {status.target.name}`."
    elif _can_deliver_again(status, failure):
        advice = f" {advise_delivery(status.target.name)}"
    return advice, retry


def _can_deliver_again(status: TargetStatus, failure: FailureRecord) -> bool:
    """Return whether `rotator deliver` repeats what has failed, and no outage is more urgent."""
    ledger = status.ledger
    is_pending = ledger is not None and ledger.is_delivery_pending and ledger.deactivation is None
    is_repeatable = is_pending and failure.reason is Reason.HOOK_FAILED
    return is_repeatable and status.target.is_configured and not status.outages
