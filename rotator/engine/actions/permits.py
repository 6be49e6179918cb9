"""An action's permit to write to OpenRouter, and its priority in the queue."""

from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.rate_limiter import WritePriority
from rotator.errors import TransientError

_PRIORITY_BY_REASON = {
    Reason.LIMIT_DIFFERS: WritePriority.LIMIT_CHANGE,
    Reason.FIRST_KEY: WritePriority.SIGN_UP,
    Reason.ENDED: WritePriority.ACCESS_ENDED,
}
"""Priorities of the actions that affect a customer's access. Others are `SCHEDULED`."""


def acquire_write_permit(attempt: ActionAttempt) -> None:
    """Wait until the rate limiter allows one write to OpenRouter, at the action's priority.

    Call this before acquiring the claim, so that the claim does not age in the queue.

    Raises:
        ActionFailedError: the wait would be too long. The action is deferred, and does not count as
            a failure.
        ShutdownRequestedError: the process was asked to stop.
    """
    priority = _PRIORITY_BY_REASON.get(attempt.reason, WritePriority.SCHEDULED)
    ledger = attempt.observed_ledger.ledger
    try:
        attempt.context.rate_limiter.acquire(
            WritePriority.URGENT if attempt.urgent else priority,
            attempt.snapshot.target.name,
            is_retry=ledger is not None and ledger.failure is not None,
        )
    except TransientError as error:
        reason = Reason.RATE_LIMITED if error.pauses_writes else Reason.QUEUED
        retry_after = error.retry_after
        raise ActionFailedError(
            reason, error.detail, retry_after=retry_after, is_expected=True
        ) from None
