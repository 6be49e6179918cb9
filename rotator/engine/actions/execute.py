"""Carry out one plan, and remember how it went.

There is no compensation and no resume pointer. A failure is remembered in the ledger if that can be
done, and the next pass observes and plans anew.
"""

from __future__ import annotations

from dataclasses import replace
from typing import assert_never

from rotator.core.ledger import edits
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import (
    Action,
    DeactivateKey,
    DeleteOldKey,
    DisableOldKey,
    EnableServedKey,
    FenceSecret,
    Plan,
    RecoverClaim,
    RollBackKey,
    RotateKey,
    RunHooks,
    SetKeyLimit,
    UpdateLedger,
    WithdrawField,
)
from rotator.core.model.backoff import build_target_failure, to_failure_cause
from rotator.core.planner.drift import build_empty_ledger
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.actions.attach import repair_attachments
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError
from rotator.engine.actions.deactivate import deactivate_key, withdraw_field
from rotator.engine.actions.hooks import run_publish_hooks
from rotator.engine.actions.limits import (
    report_byok_warning,
    report_limit_warning,
    report_lost_limit,
    set_key_limit,
)
from rotator.engine.actions.recover import fence_secret, recover_claim
from rotator.engine.actions.retire import delete_old_key, disable_old_key, enable_served_key
from rotator.engine.actions.rotate import execute_rollback, execute_rotation
from rotator.engine.context import Context, log
from rotator.engine.observation.observe import Observation, observe_unreadable_target
from rotator.errors import (
    AuditUnavailableError,
    RotatorError,
    ServiceError,
    ShutdownRequestedError,
)


def execute_plan(context: Context, observation: Observation, plan: Plan) -> ActionAttempt:
    """Carry out a plan's change, and return how it went. Never raises a `ServiceError`."""
    assert plan.action is not None
    attempt = ActionAttempt.start(context, observation, plan.reason, urgent=plan.urgent)
    try:
        with context.fleet.shutdown.track_change():
            _dispatch_action(attempt, plan.action)
    except (
        ActionFailedError,
        AuditUnavailableError,
        ShutdownRequestedError,
        ServiceError,
    ) as error:
        attempt.error = _to_action_error(error)
        attempt.recorded_failure = _record_action_failure(attempt, attempt.error)
    return attempt


def _dispatch_action(attempt: ActionAttempt, change: Action) -> None:
    if attempt.context.is_stopping():
        raise ShutdownRequestedError("asked to stop")
    refused = attempt.context.rate_limiter.blocked_reason()
    if refused is not None and not isinstance(
        change, UpdateLedger | RunHooks | RecoverClaim | FenceSecret
    ):
        raise ActionFailedError(Reason.UNAUTHORISED, refused)
    match change:
        case UpdateLedger(edits.RecordLimitWarning() as edit):
            report_limit_warning(attempt, edit)
        case UpdateLedger(edits.RecordByokWarning() as edit):
            report_byok_warning(attempt, edit)
        case UpdateLedger(edits.MarkLostLimitReported() as edit):
            report_lost_limit(attempt, edit)
        case UpdateLedger(edits.RecordAttachments() as edit):
            repair_attachments(attempt, edit)
        case UpdateLedger(edits.RecordKeyDisabled() as edit):  # maybe only while it was asked for
            attempt.edit_ledger(replace(edit, at=attempt.latest_now()))
        case UpdateLedger(edit):
            attempt.edit_ledger(edit)
        case RotateKey():
            execute_rotation(attempt, change)
        case RollBackKey():
            execute_rollback(attempt, change)
        case DisableOldKey():
            disable_old_key(attempt, change)
        case DeleteOldKey():
            delete_old_key(attempt, change)
        case EnableServedKey():
            enable_served_key(attempt, change)
        case SetKeyLimit():
            set_key_limit(attempt, change)
        case RunHooks():
            run_publish_hooks(attempt, change)
        case DeactivateKey():
            deactivate_key(attempt, change)
        case WithdrawField():
            withdraw_field(attempt, change)
        case FenceSecret():
            fence_secret(attempt, change)
        case RecoverClaim():
            recover_claim(attempt, change)
        case _:
            assert_never(change)


def _to_action_error(
    error: ActionFailedError | AuditUnavailableError | ShutdownRequestedError | ServiceError,
) -> ActionFailedError:
    """Turn what a change raised into the reason that the ledger and the operator see."""
    if isinstance(error, ActionFailedError):
        return error
    cause, quiet = to_failure_cause(error), isinstance(error, ShutdownRequestedError)
    return ActionFailedError(
        cause.reason, cause.detail, retry_after=cause.retry_after, is_expected=quiet
    )


def _record_action_failure(
    attempt: ActionAttempt, failed: ActionFailedError
) -> FailureRecord | None:
    """Write the failure into the ledger, ending our claim if that is the truth.

    Best effort: if Vault is what failed, only the caller keeps the failure.
    """
    failure = None
    if not failed.is_expected:
        failure = build_target_failure(attempt.snapshot, failed.cause, attempt.context.clock.now())
    edit = _choose_failure_edit(attempt, failed, failure)
    if edit is not None and attempt.observed_ledger.ledger is not None:
        _try_edit_ledger(attempt, edit)
    return failure


def record_observation_failure(
    context: Context, observation: Observation, failure: FailureRecord
) -> None:
    """Keep a failure to observe in the ledger, so that `status` shows it and a restart knows it."""
    if observation.snapshot.observed_ledger.ledger is not None:
        _try_edit_ledger(
            ActionAttempt.start(context, observation, failure.reason), edits.set_failure(failure)
        )


def record_unreadable_secret(context: Context, target: Target) -> None:
    """Keep in the ledger since when the target's secret does not answer, if that is not Vault itself.

    Other targets wait for it before they disable a key, but only for one resync.
    """
    try:
        observation = observe_unreadable_target(context, target)
    except ServiceError:
        return
    if observation is None or observation.snapshot.observed_ledger.error is not None:
        return
    snapshot = observation.snapshot
    unread, ledger = edits.set_unreadable_since(snapshot.vault_now), snapshot.observed_ledger.ledger
    if ledger is None or ledger.unread_since is None:
        first = edits.CreateLedger(unread.apply(build_empty_ledger(snapshot)))
        _try_edit_ledger(
            ActionAttempt.start(context, observation, Reason.UNAVAILABLE),
            unread if ledger else first,
        )


def _try_edit_ledger(attempt: ActionAttempt, edit: edits.LedgerEdit) -> None:
    try:
        attempt.edit_ledger(edit)
    except (RotatorError, ServiceError) as error:
        log.warning("the failure could not be noted in the ledger: %s", error)


def _choose_failure_edit(
    attempt: ActionAttempt, failed: ActionFailedError, failure: FailureRecord | None
) -> edits.LedgerEdit | None:
    """Return the edit to write after a failure, or None."""
    if failed.reason in (Reason.CONFLICT, Reason.AUDIT_UNAVAILABLE) and failed.closing_edit is None:
        return None
    ending = failed.closing_edit if attempt.claim is not None else None
    if isinstance(
        ending,
        edits.ReleaseClaim | edits.AbandonAttempt | edits.AddRetiringKeys | edits.RestartGrace,
    ):
        return replace(ending, failure=failure)
    if ending is not None:
        return ending
    return edits.set_failure(failure) if failure is not None else None
