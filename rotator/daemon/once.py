"""One pass over everything that is due now, for cron and CI."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from rotator.adapters.logs.format import log_context
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.reconcile import Report, reconcile
from rotator.engine.resync import resync, settle_interrupted

_ROUNDS = 20
"""How often a target is looked at again at once. More would be an endless loop."""


@dataclass(frozen=True, slots=True)
class Passes:
    """What came of going over all targets.

    Attributes:
        reports: by target, the last report, with the changes of all its passes.
        others: the same for targets that the configuration does not name. Another one may, and then
            their troubles are for the people who run that.
        listing_failed: why the account's keys could not be listed, or None.
        stopped: whether the process was asked to stop before the end.
    """

    reports: dict[str, Report]
    others: dict[str, Report]
    listing_failed: str | None
    stopped: bool


def run_once(context: Context, targets: tuple[Target, ...], workers: int) -> Passes:
    """Bring every target as far as it can be brought now, with one listing of the account.

    Raises:
        ServiceError: what an earlier process left open in the audit trail cannot be settled.
        AuditUnavailable: the audit trail cannot be written.
    """
    settle_interrupted(context, targets)
    reports: dict[str, Report] = {}
    others: dict[str, Report] = {}

    def for_each(work: Callable[[Target], Report], some: Iterable[Target]) -> list[Report]:
        def one(target: Target) -> Report:
            with log_context(target=target.name):
                report = work(target)
            if report.plan is not None or report.failure is not None:
                kept = reports if target.configured else others
                before = kept.get(target.name)
                changed = (*(before.changed if before else ()), *report.changed)
                kept[target.name] = replace(report, changed=changed)
            return report

        dead = context.fleet.dead_keys.dead_targets()
        return list(pool.map(one, sorted(some, key=lambda each: each.name not in dead)))

    with ThreadPoolExecutor(workers) as pool:
        with log_context(job="resync"):
            whole = resync(context, targets, for_each=for_each)
        for _ in range(_ROUNDS):
            again = [each for each in targets if _has_work(context, reports.get(each.name))]
            if not again or context.stopping():
                break
            for_each(lambda target: reconcile(context, target), again)
    return Passes(reports, others, whole.failed, context.stopping())


def _has_work(context: Context, report: Report | None) -> bool:
    """Tell whether a target is to be looked at again at once."""
    if report is None or report.failure is not None or report.wake_at is None:
        return False
    return report.wake_at <= context.clock.now()
