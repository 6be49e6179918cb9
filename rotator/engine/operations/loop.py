"""The loop that reconciles a target repeatedly until an operation has a result or times out."""

from collections.abc import Callable
from copy import replace

from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import OperatorRequest, is_emergency
from rotator.core.reasons import Reason
from rotator.engine.context import Context
from rotator.engine.observation.observe import Observation
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.outcome import baseline_key, describe_blocker
from rotator.engine.reconcile import ReconcileReport, reconcile

MIN_RETRY_SECONDS = 0.5

CLAIM_POLL_SECONDS = 2.0

_MAX_RETRY_SECONDS = 5.0


class WaitReporter:
    """Reports why an operation is waiting, each time that the reason changes."""

    def __init__(self, operation: Operation, *, failure_warning: str | None = None) -> None:
        """Start with nothing reported.

        Args:
            failure_warning: a line to report once, before the first wait that a failure causes.
        """
        self._operation = operation
        self._failure_warning = failure_warning
        self._last_reason = ""
        self._skips_next = False

    def skip_next(self) -> None:
        """Do not report the next wait, because its reason no longer applies."""
        self._skips_next = True

    def report_wait(self, report: ReconcileReport) -> None:
        """Report why the operation waits after a reconcile, unless the operator knows already."""
        skips, self._skips_next = self._skips_next, False
        reason = describe_blocker(report)
        if skips or reason == self._last_reason:
            return
        if self._failure_warning is not None and report.failure is not None:
            self._operation.report_progress(self._failure_warning)
            self._failure_warning = None
        self._last_reason = reason
        self._operation.report_wait(reason)


def run_until[T](
    operation: Operation,
    request: OperatorRequest | None,
    check: Callable[[ReconcileReport], T | None],
    *,
    observation: Observation | None = None,
    reporter: WaitReporter | None = None,
) -> T | Outcome:
    """Reconcile the target until `check` returns a result, and return that result.

    In an emergency, another process's claim is preempted once the wait budget is spent.

    Args:
        request: the request for the planner, or None if the ledger or the settings contain it.
        check: is called after each reconcile, and returns None to wait and reconcile again.
        observation: a current observation for the first reconcile, if the caller has one.
        reporter: replaces the default reporter of waits.

    Returns:
        The result of `check`, or a failed outcome if the deadline passes or the process is stopped.
    """
    context, failure = operation.context, None
    reporter = reporter or WaitReporter(operation)
    while True:
        report = reconcile(
            context,
            operation.target,
            request=request,
            observation=observation,
            previous_failure=failure,
            on_warning=operation.report_progress,
        )
        observation = None
        if (result := check(report)) is not None:
            return result
        failure = report.failure
        wait = context.wait_budget.attempt_timeout(_retry_delay(context, report))
        if request is not None:
            # Keep the baseline of the first ledger read. With a new baseline, a rotation that has
            # finished in the meantime would not count, and the key would be rotated twice.
            request = replace(report.request or request, preempts_claim=False)
        is_claimed = report.plan is not None and report.plan.reason is Reason.CLAIMED
        if is_emergency(request) and is_claimed:
            # An emergency waits for another process only until its wait budget is spent.
            budget = context.wait_budget.remaining_seconds
            request = replace(request, preempts_claim=budget <= MIN_RETRY_SECONDS)
            wait = min(budget, MIN_RETRY_SECONDS) if budget > 0 else MIN_RETRY_SECONDS
        if (gave_up := operation.reason_to_give_up(wait)) is not None:
            return Outcome(
                operation.name,
                ResultCode.FAILED,
                baseline_key(request),
                reason=failure.reason if failure is not None else None,
                detail=f"{gave_up}: {describe_blocker(report)}",
            )
        reporter.report_wait(report)
        with context.wait_budget.charge_wait():
            operation.sleep(wait)


def _retry_delay(context: Context, report: ReconcileReport) -> float:
    """Return the seconds to wait before the next reconcile.

    This is the time until the report's wake-up, but at least half a second, and at most two
    seconds, or five after a failure.
    """
    if report.wake_at is None:
        return MIN_RETRY_SECONDS
    longest = _MAX_RETRY_SECONDS if report.failure is not None else CLAIM_POLL_SECONDS
    until_wake = (report.wake_at - context.clock.now()).total_seconds()
    return min(longest, max(MIN_RETRY_SECONDS, until_wake))
