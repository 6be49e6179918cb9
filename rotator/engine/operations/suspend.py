"""Manual suspension of a customer (`rotator customer suspend`), which also works without Vault."""

from copy import replace

from rotator.core.keys.leak_response import CONSOLE_KEYS_URL, MANUAL_DELETE_ADVICE
from rotator.core.ledger import edits
from rotator.core.ledger.model import Deactivation
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.reasons import Reason
from rotator.engine.actions.deactivate import disable_keys_by_name
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.observation.ledgers import read_ledger
from rotator.engine.operations.borrowed_keys import require_all_keys_stopped
from rotator.engine.operations.customers import check_settings_applied
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.operations.loop import MIN_RETRY_SECONDS, run_until
from rotator.engine.operations.operation import Operation
from rotator.engine.reconcile import ReconcileReport
from rotator.errors import RejectedError, ServiceError
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS

# Only the ledger says whose a key is if its name has no marker.
_ADOPTED_KEY_WARNING = (
    "A key that rotator did not create, such as an imported key, may still work: to stop it now, "
    f"disable it at {CONSOLE_KEYS_URL}"
)


class _DisableByNameFallback:
    """Disables a customer's keys by their names at OpenRouter, if the ledger takes too long.

    Attributes:
        has_succeeded: whether keys were found, and are disabled.
        disabled_keys: hashes of the keys that the fallback has disabled.
    """

    def __init__(self, operation: Operation) -> None:
        context = operation.context
        self._operation = operation
        self._due_at = context.clock.monotonic() + min(
            EMERGENCY_WAIT_SECONDS, context.wait_budget.remaining_seconds
        )
        self.has_succeeded = False
        self.disabled_keys = set[str]()

    def run_if_due(self, *, immediately: bool = False) -> ServiceError | None:
        """Disable the keys once the wait budget is spent, and return the error if that fails.

        `immediately` skips the wait. None is returned after a success, but also if the fallback is
        not due or finds no keys: check `has_succeeded`.
        """
        context, target = self._operation.context, self._operation.target
        if self.has_succeeded or not (immediately or context.clock.monotonic() >= self._due_at):
            return None
        try:
            self.has_succeeded = disable_keys_by_name(context, target, self.disabled_keys)
        except ServiceError as error:
            return error
        if self.has_succeeded:
            self._operation.report_progress(
                "its keys are disabled; still trying to record the suspension"
            )
        return None


def suspend_customer(operation: Operation, *, listed: bool = True, lock: bool = False) -> Outcome:
    """Suspend a customer, and return once all its keys are disabled.

    The suspension is written to the ledger first, so that no process issues another key, and any
    process can finish the work. If Vault or another process delays that, the keys are found by
    their names and disabled first.

    Failures are retried until the timeout. The result is `ATTENTION` if the keys were disabled by
    name but the suspension is unfinished or unrecorded, and `FAILED` if they may still work.

    Args:
        listed: whether the customer is known to be on a customer list. If no list could be read,
            only an existing key proves that the customer exists.
        lock: keep the customer suspended until `resume_customer`, whatever its settings say.

    Raises:
        AuditUnavailableError: the audit trail could not be written.
    """
    fallback = _DisableByNameFallback(operation)
    suspension = Deactivation(
        Reason.SUSPENDED, operation.context.clock.now(), operation.operator, lock
    )
    if not listed:
        fallback_error = fallback.run_if_due(immediately=True)
        if not fallback.has_succeeded:
            detail = (
                "no customer list could be read, and no key with this name was found. Run the "
                f"command again when the list can be read. {_ADOPTED_KEY_WARNING}"
            )
            if fallback_error is not None:
                detail = _keys_may_work_message(str(fallback_error))
            return Outcome(operation.name, ResultCode.FAILED, detail=detail)
    while True:
        try:
            return _suspend_through_ledger(operation, suspension, fallback)
        except (ActionFailedError, ServiceError) as error:
            cause, is_permanent = str(error), isinstance(error, RejectedError)
        if (fallback_error := fallback.run_if_due(immediately=is_permanent)) is not None:
            cause = str(fallback_error)
        gave_up = operation.reason_to_give_up(MIN_RETRY_SECONDS)
        if gave_up is not None or (fallback.has_succeeded and is_permanent):
            cause = f"{gave_up}: {cause}" if gave_up else cause
            return _unrecorded_outcome(operation, cause, keys_disabled=fallback.has_succeeded)
        operation.sleep(MIN_RETRY_SECONDS)


def _suspend_through_ledger(
    operation: Operation, suspension: Deactivation, fallback: _DisableByNameFallback
) -> Outcome:
    """Record the suspension, reconcile until the keys are disabled, and return the outcome.

    If that takes too long, `fallback` disables the keys by name, and the ledger records those too.

    A failed reconcile loop gives `ATTENTION` if the fallback has disabled the keys, and otherwise
    `FAILED` with a warning that they may still work.

    Raises:
        ActionFailedError, RejectedError, ServiceError: as `edit_ledger`.
    """
    context, target = operation.context, operation.target

    def check_suspended(report: ReconcileReport) -> Outcome | None:
        if (outcome := check_settings_applied(operation, report)) is None:
            fallback.run_if_due()
        return outcome

    recorded_keys = frozenset(fallback.disabled_keys)
    edit_ledger(context, target, edits.SetDeactivation(suspension, recorded_keys))
    outcome = run_until(operation, None, check_suspended)
    if fallback.disabled_keys != recorded_keys:
        # Otherwise these keys would look manually disabled, and a resume would not enable them.
        edit_ledger(
            context, target, edits.SetDeactivation(suspension, frozenset(fallback.disabled_keys))
        )
    if outcome.verdict is not ResultCode.FAILED:
        # After a move, the former group's ledger still has the keys that were old at that time.
        siblings = (read_ledger(context.ledgers, name) for name in target.sibling_targets)
        if any(ledger and (ledger.retiring or ledger.claim) for ledger in siblings):
            disable_keys_by_name(context, target, set())
        return require_all_keys_stopped(context, outcome)
    if fallback.has_succeeded:  # the process that causes the delay finishes the suspension
        detail = f"its keys are disabled, and stay disabled: {outcome.detail.rstrip('.')}. {_ADOPTED_KEY_WARNING}"
        return replace(outcome, verdict=ResultCode.ATTENTION, detail=detail)
    return replace(outcome, detail=_keys_may_work_message(outcome.detail))


def _unrecorded_outcome(operation: Operation, cause: str, *, keys_disabled: bool) -> Outcome:
    """Return the outcome of a suspension that could not be written to the ledger.

    The result is `ATTENTION` if the keys were disabled anyway, and otherwise `FAILED`.
    """
    result_code, detail = ResultCode.FAILED, _keys_may_work_message(cause)
    if keys_disabled:
        result_code = ResultCode.ATTENTION
        detail = (
            f"its keys are disabled, but the suspension is not recorded, so it may get a new key: {cause}. "
            f"Fix that, then run the command again. {_ADOPTED_KEY_WARNING}"
        )
    return Outcome(operation.name, result_code, reason=Reason.UNAVAILABLE, detail=detail)


def _keys_may_work_message(cause: str) -> str:
    """Return the warning that the keys may still be enabled, with the operator's next step."""
    return f"its keys may still work: {cause.rstrip('.')}. {MANUAL_DELETE_ADVICE}"
