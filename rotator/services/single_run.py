"""Reconciles every target once and sends the notifications that are due, for ``run --once``."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from rotator.config import Config
from rotator.core.ledger.model import Failure
from rotator.core.model.actions import Change, summarize_actions
from rotator.core.planner.status import TargetView
from rotator.daemon.notifications import ask_people, tell_people
from rotator.daemon.once import run_once
from rotator.daemon.secret_watch import keep_documents
from rotator.engine.context import Context
from rotator.engine.operations.outcome import why_of
from rotator.engine.reconcile import Report
from rotator.engine.storage.credit import look_at_credit, look_for_runaways
from rotator.engine.storage.liveness import give_sign
from rotator.errors import AuditUnavailable, ServiceError, Transient, Undecided
from rotator.services.connection import Caller, open_runtime
from rotator.wiring import Services


@dataclass(frozen=True, slots=True)
class ReconciledTarget:
    """What the run did for one target.

    Attributes:
        status: the target's status afterwards.
        actions: the types of the actions that were executed, in order.
        failure: what failed in this run, or None.
        failure_message: `failure` in one line, or "".
        overdue_keys: hashes of old keys that are due to be disabled, and are still enabled.
    """

    name: str
    status: TargetView
    actions: tuple[type[Change], ...]
    failure: Failure | None
    failure_message: str
    overdue_keys: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SingleRunResult:
    """The result of reconciling every target once.

    Attributes:
        targets: the configured targets and customers, in the order of the configuration.
        unconfigured_targets: targets outside this configuration whose keys the run changed.
        warnings: problems with customer lists or credits that an operator has to fix.
        listing_error: why the account's keys could not be listed, or None.
        interrupted: whether the run was asked to stop before its end.
        management_key_rejected: whether OpenRouter rejected the management key.
    """

    targets: tuple[ReconciledTarget, ...]
    unconfigured_targets: tuple[ReconciledTarget, ...]
    warnings: tuple[str, ...]
    listing_error: str | None
    interrupted: bool
    management_key_rejected: bool


@dataclass(frozen=True, slots=True)
class RunNotStarted:
    """A temporary error kept the run from opening the installation, so nothing was changed."""

    error: Transient


def reconcile_all_once(config: Config, caller: Caller) -> SingleRunResult | RunNotStarted:
    """Do everything that is due now. A failure of one target is part of the result.

    Raises:
        Undecided: an operator must say whose the account's keys are. A notification says so too.
        ConfigurationError, AuditUnavailable, ServiceError: the run as a whole failed.
    """
    with open_runtime(config, "run --once", caller) as runtime:
        try:
            context = runtime.context()
        except Undecided as undecided:
            if runtime.notifier is not None:
                ask_people(runtime.notifier, runtime.context(asks=False), str(undecided))
            raise
        except Transient as error:
            return RunNotStarted(error)
        try:
            runtime.audit_start(context)
        except AuditUnavailable:
            give_sign(context, rules=config.rules, comes_again=False)
            raise
        return _reconcile_and_notify(runtime, context, caller)


def _reconcile_and_notify(runtime: Services, context: Context, caller: Caller) -> SingleRunResult:
    config = runtime.config
    context, targets = runtime.with_members(context, caller.warn)
    roster_warnings = runtime.groups.notes()
    run = run_once(context, targets, config.daemon.workers)
    credit, anomalies = None, dict[str, str]()
    with suppress(ServiceError):
        credit = look_at_credit(context)
    with suppress(ServiceError):
        anomalies = look_for_runaways(context)
    if runtime.notifier is not None:
        tell_people(runtime.notifier, context, run.reports, roster_warnings, credit, anomalies)
    keep_documents(context, config.groups)
    give_sign(context, rules=config.rules, comes_again=False)
    credit_warnings = credit.trouble().values() if credit is not None and credit.has_ended else ()
    return SingleRunResult(
        targets=tuple(
            _summarize(run.reports[target.name]) for target in targets if target.name in run.reports
        ),
        unconfigured_targets=tuple(
            _summarize(report)
            for _, report in sorted(run.others.items())
            if summarize_actions(report.changed)
        ),
        warnings=(*roster_warnings, *credit_warnings),
        listing_error=run.listing_failed,
        interrupted=run.stopped,
        management_key_rejected=context.gate.refused() is not None,
    )


def _summarize(report: Report) -> ReconciledTarget:
    return ReconciledTarget(
        name=report.target.name,
        status=report.seen,
        actions=report.changed,
        failure=report.failure,
        failure_message=why_of(report) if report.failure is not None else "",
        overdue_keys=tuple(
            retiring.key.hash
            for retiring in report.seen.retiring
            if retiring.key.disabled_at is None and retiring.place.is_due(report.at)
        ),
    )
