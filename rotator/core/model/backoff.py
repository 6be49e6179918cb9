"""The last failure of a target, and when it is tried again."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.ledger.model import Failure
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import NO_NEW_KEY, Reason
from rotator.core.scheduling.schedule import BACKOFF_BASE, BACKOFF_CAP, backoff, offset
from rotator.errors import RotatorError, ServiceError

LONGEST_REFUSED = timedelta(minutes=15)
"""How long a target waits at most after OpenRouter refused to create its key."""


@dataclass(frozen=True, slots=True)
class Refusals:
    """Creates that OpenRouter refused in the same words, of whatever targets: one trouble.

    While it lasts, each of them waits from the last refusal on, so that one tries for all.

    Attributes:
        since: when it began.
        last: when the last one was refused.
    """

    since: datetime
    last: datetime

    def and_at(self, now: datetime) -> Refusals:
        """Return it with one more. After a long silence, that is another trouble."""
        return Refusals(now if self.is_over(now) else self.since, now)

    def is_over(self, now: datetime) -> bool:
        return not timedelta() <= now - self.last <= 2 * LONGEST_REFUSED

    def next_try(self, name: str, now: datetime) -> datetime:
        """Return when a target may try that was refused so before. The wait grows with the trouble."""
        if self.last > now:  # the clock was set back
            return now
        wait = min(max(self.last - self.since, BACKOFF_BASE), LONGEST_REFUSED)
        return self.last + wait - offset(name, wait / 2)


@dataclass(frozen=True, slots=True)
class Cause:
    """What went wrong.

    Attributes:
        reason: a stable code.
        detail: one line, without secrets.
        retry_after: for how many seconds to wait at least, if a service said so.
    """

    reason: Reason
    detail: str
    retry_after: float | None = None


def cause_of(error: RotatorError) -> Cause:
    """Return an error as the cause of a failure."""
    wait = error.retry_after if isinstance(error, ServiceError) else None
    return Cause(Reason(error.reason), str(error), wait)


def next_failure(
    name: str,
    before: Failure | None,
    cause: Cause,
    now: datetime,
    expires_at: datetime | None = None,
) -> Failure:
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
    cap = LONGEST_REFUSED if cause.reason in NO_NEW_KEY else BACKOFF_CAP
    wait = backoff(count - 1 if waited else count, name, cap=cap)
    if expires_at is not None and expires_at <= now:
        wait = min(wait, backoff(1, name))
    wait = max(wait, timedelta(seconds=cause.retry_after or 0.0))
    return Failure(
        reason=cause.reason,
        detail=cause.detail,
        since=before.since if before is not None else now,
        count=count,
        next_try=now + before_expiry(wait, expires_at, now),
    )


def before_expiry(wait: timedelta, expires_at: datetime | None, now: datetime) -> timedelta:
    """Shorten a wait so that there are many more tries before the served key expires."""
    if expires_at is None or expires_at <= now:
        return wait
    left = expires_at - now
    return min(wait, left / 2, max(left / 10, BACKOFF_BASE))


def failure_after(snapshot: Snapshot, cause: Cause, now: datetime | None = None) -> Failure:
    """Return the failure to remember in the ledger of an observed target."""
    ledger = snapshot.stored.ledger
    before = ledger.failure if ledger is not None else None
    expires_at = snapshot.served.expires_at if snapshot.served is not None else None
    return next_failure(snapshot.target.name, before, cause, now or snapshot.now, expires_at)
