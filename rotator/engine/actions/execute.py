"""Carry out one plan, and remember how it went.

There is no compensation and no resume pointer. A failure is remembered in the ledger if that can be
done, and the next pass observes and plans anew.
"""

from __future__ import annotations

from dataclasses import replace
from typing import assert_never

from rotator.core.ledger import edits
from rotator.core.ledger.model import Failure
from rotator.core.model.actions import (
    Announce,
    Change,
    Delete,
    Disable,
    Enable,
    Fence,
    Plan,
    Record,
    RollBack,
    Rotate,
    SetLimit,
    Settle,
    SwitchOff,
    Withdraw,
)
from rotator.core.model.backoff import cause_of, failure_after
from rotator.core.planner.drift import empty_ledger
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.actions.attach import guard
from rotator.engine.actions.attempt import Attempt, ChangeFailed
from rotator.engine.actions.deactivate import switch_off, withdraw
from rotator.engine.actions.hooks import announce
from rotator.engine.actions.limits import report_lost_limit, set_limit, warn, warn_byok
from rotator.engine.actions.recover import fence, settle
from rotator.engine.actions.retire import delete, disable, enable
from rotator.engine.actions.rotate import roll_back, rotate
from rotator.engine.context import Context, log
from rotator.engine.observation.observe import Observation, observe_unread
from rotator.errors import (
    AuditUnavailable,
    RotatorError,
    ServiceError,
    Stopping,
)


def carry_out(context: Context, observation: Observation, plan: Plan) -> Attempt:
    """Carry out a plan's change, and return how it went. Never raises a `ServiceError`."""
    assert plan.change is not None
    attempt = Attempt.of(context, observation, plan.reason, urgent=plan.urgent)
    try:
        with context.fleet.shutdown.track_change():
            _carry_out(attempt, plan.change)
    except (ChangeFailed, AuditUnavailable, Stopping, ServiceError) as error:
        attempt.failed = _translated(error)
        attempt.failure = _remember(attempt, attempt.failed)
    return attempt


def _carry_out(attempt: Attempt, change: Change) -> None:
    if attempt.context.stopping():
        raise Stopping("asked to stop")
    refused = attempt.context.gate.refused()
    if refused is not None and not isinstance(change, Record | Announce | Settle | Fence):
        raise ChangeFailed(Reason.UNAUTHORISED, refused)
    match change:
        case Record(edits.Warn() as edit):
            warn(attempt, edit)
        case Record(edits.WarnByok() as edit):
            warn_byok(attempt, edit)
        case Record(edits.ReportLostLimit() as edit):
            report_lost_limit(attempt, edit)
        case Record(edits.Guarded() as edit):
            guard(attempt, edit)
        case Record(edits.KeyDisabled() as edit):  # maybe only while it was asked for
            attempt.write(replace(edit, at=attempt.late_now()))
        case Record(edit):
            attempt.write(edit)
        case Rotate():
            rotate(attempt, change)
        case RollBack():
            roll_back(attempt, change)
        case Disable():
            disable(attempt, change)
        case Delete():
            delete(attempt, change)
        case Enable():
            enable(attempt, change)
        case SetLimit():
            set_limit(attempt, change)
        case Announce():
            announce(attempt, change)
        case SwitchOff():
            switch_off(attempt, change)
        case Withdraw():
            withdraw(attempt, change)
        case Fence():
            fence(attempt, change)
        case Settle():
            settle(attempt, change)
        case _:
            assert_never(change)


def _translated(error: ChangeFailed | AuditUnavailable | Stopping | ServiceError) -> ChangeFailed:
    """Turn what a change raised into the reason that the ledger and the operator see."""
    if isinstance(error, ChangeFailed):
        return error
    cause, quiet = cause_of(error), isinstance(error, Stopping)
    return ChangeFailed(cause.reason, cause.detail, retry_after=cause.retry_after, quiet=quiet)


def _remember(attempt: Attempt, failed: ChangeFailed) -> Failure | None:
    """Write the failure into the ledger, ending our claim if that is the truth.

    Best effort: if Vault is what failed, only the caller keeps the failure.
    """
    failure = None
    if not failed.quiet:
        failure = failure_after(attempt.snapshot, failed.cause, attempt.context.clock.now())
    edit = _ending(attempt, failed, failure)
    if edit is not None and attempt.stored.ledger is not None:
        _note(attempt, edit)
    return failure


def note_failure(context: Context, observation: Observation, failure: Failure) -> None:
    """Keep a failure to observe in the ledger, so that `status` shows it and a restart knows it."""
    if observation.snapshot.stored.ledger is not None:
        _note(Attempt.of(context, observation, failure.reason), edits.note_failure(failure))


def note_unread(context: Context, target: Target) -> None:
    """Keep in the ledger since when the target's secret does not answer, if that is not Vault itself.

    Other targets wait for it before they disable a key, but only for one resync.
    """
    try:
        observation = observe_unread(context, target)
    except ServiceError:
        return
    if observation is None or observation.snapshot.stored.trouble is not None:
        return
    snapshot = observation.snapshot
    unread, ledger = edits.set_unread(snapshot.vault_now), snapshot.stored.ledger
    if ledger is None or ledger.unread_since is None:
        first = edits.FirstLedger(unread.apply(empty_ledger(snapshot)))
        _note(Attempt.of(context, observation, Reason.UNAVAILABLE), unread if ledger else first)


def _note(attempt: Attempt, edit: edits.Edit) -> None:
    try:
        attempt.write(edit)
    except (RotatorError, ServiceError) as error:
        log.warning("the failure could not be noted in the ledger: %s", error)


def _ending(attempt: Attempt, failed: ChangeFailed, failure: Failure | None) -> edits.Edit | None:
    """Return the edit to write after a failure, or None."""
    if failed.reason in (Reason.CONFLICT, Reason.AUDIT_UNAVAILABLE) and failed.ending is None:
        return None
    ending = failed.ending if attempt.claim is not None else None
    if isinstance(ending, edits.DropClaim | edits.Abandon | edits.RetireKeys | edits.GraceAfresh):
        return replace(ending, failure=failure)
    if ending is not None:
        return ending
    return edits.note_failure(failure) if failure is not None else None
