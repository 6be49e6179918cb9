"""Applies a customer's settings to its keys, and resumes a suspended customer."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from rotator.core.ledger import edits
from rotator.core.model.actions import Need, NeedListing, NeedLook
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.model.request import Demand
from rotator.core.reasons import Reason
from rotator.core.spending.thresholds import refusal
from rotator.core.target import Access, OverLimit
from rotator.engine.context import ledger_name
from rotator.engine.observation.observe import ledger_seen, observe, satisfy
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.operations.loop import run_until
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.outcome import (
    NON_RETRYABLE,
    confirm_published,
    failure_outcome,
    finding_outcome,
)
from rotator.engine.operations.rotate import replace_served_key
from rotator.engine.reconcile import Report, reconcile


def apply_customer_settings(operation: Operation) -> Outcome:
    """Reconcile until the customer's key is served, or all its keys are disabled, as configured.

    The outcome's detail says if the limit is already spent, or only applies to the next key.
    """
    context, target = operation.context, operation.target
    check = partial(check_settings_applied, operation)
    outcome: Outcome = run_until(operation, None, check)
    if outcome.verdict is not Verdict.DONE or target.access is not Access.ACTIVE:
        return outcome
    if target.key.limit is None:
        return outcome
    # A daemon would notice a changed limit in its next key listing. Look the keys up now instead.
    observation = observe(context, target)
    needs: tuple[Need, ...] = tuple(
        NeedLook(key.hash) for key in observation.snapshot.ledger.known_keys()
    )
    if target.key.over_limit is OverLimit.DISABLE:  # the planner decides that from a listing
        needs = (NeedListing(),)
    satisfy(context, observation, needs)
    served, detail = observation.snapshot.ledger.served, refusal(observation.snapshot)
    if served is not None and served.limit_kept:
        detail = f"its limit is that of the next key: `rotator rotate {target.name}` makes it"
    result = check(reconcile(context, target, observation=observation))
    outcome = run_until(operation, None, check) if result is None else result
    return replace(outcome, detail=outcome.detail or detail)


def resume_customer(operation: Operation, sibling_targets: Iterable[str] = ()) -> Outcome:
    """End a manual suspension, including a locked one, and apply the customer's settings.

    A key that was disabled outside rotator is replaced instead of enabled, because it may have been
    disabled for a reason.

    Args:
        sibling_targets: the same customer's targets in other groups that use the same field.

    Raises:
        ChangeFailed, Refused, ServiceError: as `edit_ledger`.
    """
    clear_manual_suspension(operation, sibling_targets, resume=True)
    outcome = apply_customer_settings(operation)
    if outcome.reason is not Reason.DISABLED_BY_HAND:
        return outcome
    rotation = replace_served_key(operation, Demand(named=True))
    return apply_customer_settings(operation) if rotation.verdict is Verdict.ROTATED else rotation


def clear_manual_suspension(
    operation: Operation, sibling_targets: Iterable[str], *, resume: bool = False
) -> None:
    """Remove the override that `suspend_customer` wrote, so that the customer's settings decide again.

    Args:
        sibling_targets: the same customer's targets in other groups that use the same field.
        resume: end the suspension itself, even if it is locked. Otherwise the settings are known to
            say "suspended" too: the keys stay disabled, and a locked suspension is left unchanged.

    Raises:
        ChangeFailed, Refused, ServiceError: as `edit_ledger`.
    """
    context = operation.context
    # The target's own ledger comes last, because a lock in a sibling also applies to this target.
    for name in (*sibling_targets, operation.name):
        ledger = ledger_seen(context.ledgers.read(ledger_name(name))).ledger
        suspension = ledger.paused if ledger is not None else None
        if suspension is not None and suspension.by and (resume or not suspension.locked):
            edit = edits.SetPaused(None if resume else replace(suspension, by=""))
            edit_ledger(context, replace(operation.target, name=name), edit)


def check_settings_applied(operation: Operation, report: Report) -> Outcome | None:
    """Return the outcome once the keys match the settings or cannot, or None to keep trying."""
    plan, snapshot, failure = report.plan, report.snapshot, report.failure
    if failure is not None:
        return failure_outcome(operation, report) if failure.reason in NON_RETRYABLE else None
    if plan is None or snapshot is None or plan.change is not None or plan.needs:
        return None
    if plan.reason in (Reason.CLAIMED, Reason.BACKING_OFF):
        return None
    if blocker := next((finding for finding in plan.findings if finding.attention), None):
        return finding_outcome(operation, blocker)
    ledger = snapshot.ledger
    if ledger.paused is not None:
        reason = ledger.paused.why
        deleted_at = ledger.paused.at + operation.target.policy.quarantine
        until = deleted_at if reason is Reason.ENDED else None
        return Outcome(operation.name, Verdict.DONE, reason=reason, until=until)
    if ledger.served is None:
        return None
    return confirm_published(operation, report, ledger, None, Verdict.DONE)
