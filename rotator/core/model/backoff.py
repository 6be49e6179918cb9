"""The last failure of a target, and when it is tried again."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.ledger.model import FailureRecord
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import CREATE_REJECTED_REASONS, Reason
from rotator.core.scheduling.schedule import (
    BACKOFF_BASE,
    BACKOFF_CAP,
    compute_backoff,
    compute_stable_jitter,
)
from rotator.errors import RotatorError, ServiceError

MAX_CREATE_REJECTED_BACKOFF = timedelta(minutes=15)
"""How long a target waits at most after OpenRouter refused to create its key."""


@dataclass(frozen=True, slots=True)
class RejectionStreak:
    """Creates that OpenRouter refused in the same words, of whatever targets: one trouble.

    While it lasts, each of them waits from the last refusal on, so that one tries for all.

    Attributes:
        started_at: when it began.
        last_rejected_at: when the last one was refused.
    """

    started_at: datetime
    last_rejected_at: datetime

    def with_rejection(self, now: datetime) -> RejectionStreak:
        """Return it with one more. After a long silence, that is another trouble."""
        return RejectionStreak(now if self.is_expired(now) else self.started_at, now)

    def is_expired(self, now: datetime) -> bool:
        return not timedelta() <= now - self.last_rejected_at <= 2 * MAX_CREATE_REJECTED_BACKOFF

    def compute_retry_time(self, name: str, now: datetime) -> datetime:
        """Return when a target may try that was refused so before. The wait grows with the trouble."""
        if self.last_rejected_at > now:  # the clock was set back
            return now
        wait = min(
            max(self.last_rejected_at - self.started_at, BACKOFF_BASE), MAX_CREATE_REJECTED_BACKOFF
        )
        return self.last_rejected_at + wait - compute_stable_jitter(name, wait / 2)


@dataclass(frozen=True, slots=True)
class FailureCause:
    """What went wrong.

    Attributes:
        reason: a stable code.
        detail: one line, without secrets.
        retry_after: for how many seconds to wait at least, if a service said so.
    """

    reason: Reason
    detail: str
    retry_after: float | None = None


def to_failure_cause(error: RotatorError) -> FailureCause:
    """Return an error as the cause of a failure."""
    wait = error.retry_after if isinstance(error, ServiceError) else None
    return FailureCause(Reason(error.reason), str(error), wait)


def build_next_failure(
    name: str,
    before: FailureRecord | None,
    cause: FailureCause,
    now: datetime,
    expires_at: datetime | None = None,
) -> FailureRecord:
    """Return the failure to remember: one more in the row, with its time of retry.

    The wait grows with the count and is capped. It is at least what the service asked for, but
    shortened if the served key expires soon. Once that has expired, consumers are refused, and the
    wait no longer grows. An expired claim has been waited for already, so a first
    one is followed up at once.

    Args:
        name: the target's name, from whose hash the wait's jitter comes.
        before: the failure remembered so far, or None.
        cause: what went wrong.
        expires_at: when the served key stops working by itself, or None.
    """
    count = before.count + 1 if before is not None else 1
    waited = cause.reason is Reason.CLAIM_EXPIRED
    cap = MAX_CREATE_REJECTED_BACKOFF if cause.reason in CREATE_REJECTED_REASONS else BACKOFF_CAP
    wait = compute_backoff(count - 1 if waited else count, name, cap=cap)
    if expires_at is not None and expires_at <= now:
        wait = min(wait, compute_backoff(1, name))
    wait = max(wait, timedelta(seconds=cause.retry_after or 0.0))
    return FailureRecord(
        reason=cause.reason,
        detail=cause.detail,
        since=before.since if before is not None else now,
        count=count,
        next_try=now + shorten_wait_before_expiry(wait, expires_at, now),
    )


def shorten_wait_before_expiry(
    wait: timedelta, expires_at: datetime | None, now: datetime
) -> timedelta:
    """Shorten a wait so that there are many more tries before the served key expires."""
    if expires_at is None or expires_at <= now:
        return wait
    left = expires_at - now
    return min(wait, left / 2, max(left / 10, BACKOFF_BASE))


def build_target_failure(
    snapshot: Snapshot, cause: FailureCause, now: datetime | None = None
) -> FailureRecord:
    """Return the failure to remember in the ledger of an observed target."""
    ledger = snapshot.observed_ledger.ledger
    before = ledger.failure if ledger is not None else None
    expires_at = snapshot.served.expires_at if snapshot.served is not None else None
    return build_next_failure(snapshot.target.name, before, cause, now or snapshot.now, expires_at)
