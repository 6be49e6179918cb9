"""Decides whether a requested rotation is finished, is blocked, or has to be retried."""

from copy import replace

from rotator.core.formatting import format_limit, format_names
from rotator.core.ledger.model import Ledger
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import is_emergency
from rotator.core.operations.emergency import is_ledger_stale
from rotator.core.reasons import NON_RETRYABLE, Reason
from rotator.engine.operations.loop import MIN_RETRY_SECONDS
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.outcome import (
    baseline_key,
    confirm_published,
    failure_outcome,
    finding_outcome,
)
from rotator.engine.reconcile import ReconcileReport

SKIP_REASONS = frozenset(
    {
        Reason.HELD,
        Reason.DISABLED_BY_HAND,
        Reason.SUSPENDED,
        Reason.ENDED,
        Reason.OVER_LIMIT,
        Reason.ACCESS_OVER,
    }
)
"""States that an operator has chosen for a target, and in which `rotate --all` skips the target."""


def check_rotated(operation: Operation, report: ReconcileReport) -> Outcome | None:
    """Return the outcome once a new key is served or cannot be, or None to keep trying.

    If the new key has a limit and other targets still serve the old key, the outcome warns that the
    limit now applies to each target separately.

    That warning is left out if the outcome already has a detail. While the secret may still contain
    the leaked key that the request names, the rotation does not count as done.
    """
    if (ledger := ledger_if_rotated(report)) is None:
        return check_blocked(operation, report)
    if may_serve_leaked_key(report):
        return check_stale_ledger(operation, report)
    old_hash = baseline_key(report.request) or _find_replaced_key(ledger)
    outcome = confirm_published(operation, report, ledger, old_hash, ResultCode.ROTATED)
    terms = ledger.served.terms if ledger.served is not None else None
    others = operation.context.fleet.index.other_targets_serving(outcome.old or "", operation.name)
    if not others or terms is None or terms.limit is None or outcome.detail:
        return outcome
    # The targets shared one key and one limit. With a key each, they can spend the limit each.
    names = format_names(sorted({operation.name, *others}))
    limit = format_limit(terms.limit, terms.limit_reset)
    return replace(
        outcome, detail=f"its limit of {limit} now applies separately to each of {names}"
    )


def _find_replaced_key(ledger: Ledger) -> str | None:
    """Return the hash of the key that the latest rotation replaced, or None for a first key.

    The request's baseline lacks that key if the same command has only just adopted it.

    The result is also None if the served key was adopted, or if the last retired key was not
    superseded by that rotation.
    """
    old_key = ledger.find_last_retired_key()
    claimed_at = ledger.served.claimed_at if ledger.served is not None else None
    if old_key is None or claimed_at is None or old_key.why is not Reason.SUPERSEDED:
        return None
    return old_key.hash if old_key.since >= claimed_at else None


def check_blocked(
    operation: Operation, report: ReconcileReport, *, fail_fast: bool = False
) -> Outcome | None:
    """Return the outcome if retrying the rotation is useless, or None to keep trying.

    A state in `SKIP_REASONS` gives `HELD`, or `ATTENTION` if the request names the target.

    A non-retryable failure gives `FAILED`. Any other finding that needs attention gives
    `ATTENTION`, except for a key that was left behind. An emergency that waits for a claim ignores
    the failure that the ledger already records.

    Args:
        fail_fast: also give up after a retryable failure, once the wait budget is spent.
    """
    failure, plan, request = report.failure, report.plan, report.request
    old_hash = baseline_key(request)
    if is_emergency(request) and plan is not None and plan.reason is Reason.CLAIMED:
        recorded_failure = report.ledger.failure if report.ledger is not None else None
        if failure == recorded_failure:
            return None  # an earlier process failed; this one has yet to take the claim over
    if failure is not None:
        is_out_of_time = (
            fail_fast and operation.context.wait_budget.remaining_seconds < MIN_RETRY_SECONDS
        )
        is_final = is_out_of_time or failure.reason in NON_RETRYABLE
        return failure_outcome(operation, report, old_hash) if is_final else None
    if plan is None or plan.reason in (Reason.CLAIMED, Reason.BACKING_OFF):
        return None
    if is_emergency(request) and plan.action is not None:
        return None  # the remaining steps were only postponed, and may disable a leaked key
    for finding in plan.findings:
        if finding.reason is Reason.LEFT_BEHIND:
            continue  # concerns a former path of the target, and does not prevent a rotation
        if finding.attention or finding.reason in SKIP_REASONS:
            is_skipped = finding.reason in SKIP_REASONS and (
                request is None or not request.names_target
            )
            result_code = ResultCode.HELD if is_skipped else ResultCode.ATTENTION
            return replace(finding_outcome(operation, finding, old_hash), verdict=result_code)
    return None


def check_stale_ledger(
    operation: Operation, report: ReconcileReport, *, fail_fast: bool = False
) -> Outcome | None:
    """Decide how to continue if the secret may contain another key than the ledger records.

    Returns:
        None, so that another reconcile updates the ledger, or the outcome if that is blocked.
    """
    # A reconcile that changed something ended early, because the stale ledger looked rotated.
    return (
        None if report.executed_actions else check_blocked(operation, report, fail_fast=fail_fast)
    )


def ledger_if_rotated(report: ReconcileReport) -> Ledger | None:
    """Return the report's ledger if it records the requested rotation as done."""
    ledger, request = report.ledger, report.request
    return ledger if request and ledger and request.is_rotation_done(ledger) else None


def may_serve_leaked_key(report: ReconcileReport) -> bool:
    """Return whether the secret may contain the named leaked key, unknown to the ledger."""
    snapshot, request = report.snapshot, report.request
    return bool(snapshot and request and request.single_key and is_ledger_stale(snapshot))
