"""One pass over everything that is due now, for cron and CI."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from rotator.adapters.logs.format import log_context
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.engine.resync import close_interrupted_intents, resync

_MAX_RECONCILE_ROUNDS = 20
"""How often a target is looked at again at once. More would be an endless loop."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """What came of going over all targets.

    Attributes:
        reports: by target, the last report, with the changes of all its passes.
        others: the same for targets that the configuration does not name. Another one may, and then
            their troubles are for the people who run that.
        listing_failed: why the account's keys could not be listed, or None.
        stopped: whether the process was asked to stop before the end.
    """

    reports: dict[str, ReconcileReport]
    others: dict[str, ReconcileReport]
    listing_failed: str | None
    stopped: bool


def run_once(context: Context, targets: tuple[Target, ...], workers: int) -> RunResult:
    """Bring every target as far as it can be brought now, with one listing of the account.

    Raises:
        ServiceError: what an earlier process left open in the audit trail cannot be settled.
        AuditUnavailable: the audit trail cannot be written.
    """
    close_interrupted_intents(context, targets)
    reports: dict[str, ReconcileReport] = {}
    others: dict[str, ReconcileReport] = {}

    def for_each(
        work: Callable[[Target], ReconcileReport], some: Iterable[Target]
    ) -> list[ReconcileReport]:
        def one(target: Target) -> ReconcileReport:
            with log_context(target=target.name):
                report = work(target)
            if report.plan is not None or report.failure is not None:
                kept = reports if target.is_configured else others
                before = kept.get(target.name)
                changed = (*(before.executed_actions if before else ()), *report.executed_actions)
                kept[target.name] = replace(report, executed_actions=changed)
            return report

        dead = context.fleet.dead_keys.dead_targets()
        return list(pool.map(one, sorted(some, key=lambda each: each.name not in dead)))

    with ThreadPoolExecutor(workers) as pool:
        with log_context(job="resync"):
            whole = resync(context, targets, map_targets=for_each)
        for _ in range(_MAX_RECONCILE_ROUNDS):
            again = [each for each in targets if _is_due_again(context, reports.get(each.name))]
            if not again or context.is_stopping():
                break
            for_each(lambda target: reconcile(context, target), again)
    return RunResult(reports, others, whole.listing_error, context.is_stopping())


def _is_due_again(context: Context, report: ReconcileReport | None) -> bool:
    """Tell whether a target is to be looked at again at once."""
    if report is None or report.failure is not None or report.wake_at is None:
        return False
    return report.wake_at <= context.clock.now()
