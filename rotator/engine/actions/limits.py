"""Set what a key may spend."""

from __future__ import annotations

from rotator.core.ledger.edits import MarkLostLimitReported, RecordByokWarning, RecordLimitWarning
from rotator.core.model.actions import SetKeyLimit
from rotator.core.planner.lost_limit import describe_lost_limit
from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError, acquire_write_permit
from rotator.engine.context import log
from rotator.engine.storage.audit import append_audit_event, audit_attention, run_audited
from rotator.errors import RejectedError, ServiceError
from rotator.events import KeyLimitSet, Phase, Result, TargetByokSpending, TargetSpending

_RETRY_AFTER_REJECTION_SECONDS = 3600.0
"""Seconds after which a refused limit is tried again."""

_MAX_DAILY_REPEATS = 2
"""How often in a day a key gets the same lower limit, although another writer keeps raising it."""


def set_key_limit(attempt: ActionAttempt, change: SetKeyLimit) -> None:
    """Set what a key may spend. To do it twice does no harm, so it needs no claim.

    Raises:
        ChangeFailed: OpenRouter did not do it, or its answer was lost; somebody raises the limit again
            each time; or a person has given the customer another one while this one waited for its place.
    """
    limit = change.limit
    if _is_limit_contested(attempt, change):
        why = f"it is ${limit.amount:g} here, but is raised each time: by another rotator, with other settings?"
        raise ActionFailedError(
            Reason.LIMIT_NOT_SET, why, retry_after=_RETRY_AFTER_REJECTION_SECONDS
        )
    acquire_write_permit(attempt)
    target = attempt.snapshot.target
    if attempt.context.refresh_target(target) != target:
        raise ActionFailedError(Reason.READ_STALE, is_expected=True)
    event = attempt.build_intent(
        KeyLimitSet,
        "limit",
        key_hash=change.key,
        limit=limit.amount,
        limit_reset=limit.reset,
        include_byok_in_limit=limit.include_byok,
    )
    attempt.changed_keys = (*attempt.changed_keys, change.key)
    issuer = attempt.context.issuer
    try:
        run_audited(attempt.context, event, lambda: issuer.set_limit(change.key, limit))
    except ServiceError as error:
        wait = (
            _RETRY_AFTER_REJECTION_SECONDS
            if isinstance(error, RejectedError)
            else error.retry_after
        )
        raise ActionFailedError(Reason.LIMIT_NOT_SET, str(error), retry_after=wait) from None
    now = attempt.context.clock.monotonic()
    attempt.context.fleet.limit_history.record_write(change.key, limit, now)


def _is_limit_contested(attempt: ActionAttempt, change: SetKeyLimit) -> bool:
    """Tell whether to lower a limit is in vain. To raise it never is: nobody is refused for a dispute."""
    look, amount = attempt.snapshot.find_lookup(change.key), change.limit.amount
    present = look.key.limit if look is not None and look.key is not None else None
    lowers = amount is not None and (present is None or present > amount)
    history, now = attempt.context.fleet.limit_history, attempt.context.clock.monotonic()
    return (
        lowers and history.count_recent_writes(change.key, change.limit, now) >= _MAX_DAILY_REPEATS
    )


def report_limit_warning(attempt: ActionAttempt, edit: RecordLimitWarning) -> None:
    """Write into the ledger that a target nears its limit, and tell people.

    In this order: of several processes that see it, one may say it.

    Raises:
        ChangeFailed, ServiceError: the ledger could not be written.
        AuditUnavailable: the warning could not be.
    """
    attempt.edit_ledger(edit)
    warned, name = edit.warning, attempt.snapshot.target.name
    log.warning(
        "target %s has spent %d %% of its limit: $%.2f of $%.2f",
        name, warned.share, warned.spent, warned.limit,
    )  # fmt: skip
    event = TargetSpending(
        phase=Phase.OUTCOME,
        op=f"{attempt.context.new_id()}/spending",
        target=name,
        reason=str(Reason.LIMIT_NEAR),
        result=Result.FOUND,
        share=warned.share,
        spent=warned.spent,
        limit=warned.limit,
        limit_reset=warned.reset,
    )
    append_audit_event(attempt.context, event)


def report_byok_warning(attempt: ActionAttempt, edit: RecordByokWarning) -> None:
    """Record and report that BYOK spending took a target past a limit that does not count BYOK.

    The ledger is written first, so that only the process that wins the check-and-set reports it.

    Raises:
        ChangeFailed, ServiceError: the ledger could not be written.
        AuditUnavailable: the audit event could not be written.
    """
    attempt.edit_ledger(edit)
    warned, name = edit.warning, attempt.snapshot.target.name
    log.warning(
        "target %s has spent $%.2f including BYOK, but its limit of $%.2f does not count BYOK: "
        "set `include_byok_in_limit = true` to enforce the limit on both",
        name, warned.spent, warned.limit,
    )  # fmt: skip
    event = TargetByokSpending(
        phase=Phase.OUTCOME,
        op=f"{attempt.context.new_id()}/byok_spending",
        target=name,
        reason=str(attempt.reason),
        result=Result.FOUND,
        spent=warned.spent,
        limit=warned.limit,
        limit_reset=warned.reset,
    )
    append_audit_event(attempt.context, event)


def report_lost_limit(attempt: ActionAttempt, edit: MarkLostLimitReported) -> None:
    """Record and report that the served key lacks the limit of an earlier key.

    Raises:
        ChangeFailed, ServiceError: the ledger could not be written.
        AuditUnavailable: the audit event could not be written.
    """
    ledger, name = attempt.snapshot.ledger, attempt.snapshot.target.name
    assert ledger.lost_limit is not None  # the plan found both
    assert ledger.served is not None
    attempt.edit_ledger(edit)
    text = describe_lost_limit(ledger.lost_limit, ledger.served)
    log.warning("target %s: %s", name, text)
    audit_attention(attempt.context, name, text, key=ledger.served.hash)
