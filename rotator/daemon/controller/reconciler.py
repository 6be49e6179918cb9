"""Looks at targets in worker threads: at once, or when it is time to."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial

from rotator.adapters.logs.format import log_context
from rotator.core.model.backoff import FailureCause, build_next_failure
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason, TargetState
from rotator.core.target import AccessState, Target
from rotator.daemon.controller.state import DaemonState
from rotator.daemon.controller.timers import TimerScheduler
from rotator.daemon.controller.workers import WorkerPool
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.observation.key_watch import observe_with_listing, observe_with_served_key
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.errors import RotatorError

_log = logging.getLogger("rotator.daemon.reconciler")

_PROVIDER_ONLY_STATES = frozenset({TargetState.REFUSED, TargetState.OVER_LIMIT})


class Reconciler:
    """Reconciles targets, and remembers how it went. Safe to use from several threads."""

    def __init__(self, state: DaemonState, schedule: TimerScheduler) -> None:
        self._state = state
        self._scheduler = schedule
        self._workers = WorkerPool(state.config.daemon.workers, state.watchdog)

    def stop(self) -> None:
        """Begin nothing new."""
        self._workers.stop()

    def enqueue_due(self, *, all_targets: bool = False) -> None:
        """Look at each target whose time has come, or at all."""
        for name in self._state.registry.due_target_names(
            self._state.clock.now(), all_targets=all_targets
        ):
            self.enqueue(name)

    def enqueue(self, name: str, account: AccountListing | None = None) -> None:
        """Look at a target as soon as a worker is free, unless that is going to happen anyway.

        Args:
            name: the target's.
            account: a listing that has news about it, or None.
        """
        state = self._state
        if state.context is None or state.stop.is_set():
            return
        entry = state.registry.mark_queued(name)
        if entry is None:
            return
        report = entry.report
        planned = report.plan if report is not None else None
        if (
            account is not None
            and report is not None
            and report.executed_actions
            and account.started_at <= report.finished_at
        ):
            account = None  # it may show the keys as they were before that change
        is_new = report is None  # somebody may be waiting for its first key
        self._workers.submit(
            name,
            lambda: self._reconcile_target(name, account),
            urgent=is_new
            or entry.target.access is AccessState.SUSPENDED
            or name in state.context.fleet.dead_keys.dead_targets()
            or (planned is not None and planned.urgent),
            due=entry.wake_at.timestamp() if entry.wake_at is not None else 0.0,
            on_done=partial(state.registry.clear_queued, name),
        )

    def map_targets(
        self,
        work: Callable[[Target], ReconcileReport],
        targets: Iterable[Target],
        demands: dict[str, OperatorRequest],
    ) -> list[ReconcileReport]:
        """Do some work on many targets, remember each report, and return all of them."""
        state = self._state
        context = state.context
        dead = context.fleet.dead_keys.dead_targets() if context is not None else frozenset()

        def one(target: Target) -> ReconcileReport:
            if target.is_configured and not state.registry.is_current(
                target
            ):  # a reload took it away
                return ReconcileReport(target, state.clock.now(), None, None)
            return self._run_and_record(target, demands.get(target.name), partial(work, target))

        return self._workers.map(one, targets, dead.__contains__)

    def record_report(
        self, target: Target, report: ReconcileReport, demand: OperatorRequest | None = None
    ) -> None:
        """Remember how a look at a target went, and look again in time."""
        state = self._state
        heartbeat = state.config.daemon.heartbeat
        wake_at = state.registry.record_report(target, report, heartbeat, demand)
        if wake_at is None or state.stop.is_set():
            return
        wait = wake_at - state.clock.now()
        if wait < heartbeat:  # else a heartbeat finds it
            self._scheduler.run_after(wait, self.enqueue_due, f"target {target.name}")

    def _reconcile_target(self, name: str, account: AccountListing | None) -> None:
        found, context = self._state.registry.get(name), self._state.context
        if found is None or context is None or self._state.stop.is_set():
            return
        target, earlier, demand = found
        if account is None and name in context.fleet.dead_keys.dead_targets():
            account = self._state.listing  # else the next look would take the key for a living one

        def work() -> ReconcileReport:
            observation = None
            if account is not None:
                observation = observe_with_listing(context, target, demand, account)
            elif self._was_rejected(name):
                observation = observe_with_served_key(context, target, demand)
            return reconcile(
                context, target, request=demand, observation=observation, previous_failure=earlier
            )

        self._run_and_record(target, demand, work)

    def _was_rejected(self, name: str) -> bool:
        """Return whether the last pass found a rejection that only OpenRouter shows, not the ledger."""
        report = self._state.registry.report(name)
        rejections = report.status.rejections if report is not None else ()
        return any(finding.state in _PROVIDER_ONLY_STATES for finding in rejections)

    def _run_and_record(
        self, target: Target, demand: OperatorRequest | None, work: Callable[[], ReconcileReport]
    ) -> ReconcileReport:
        with log_context(target=target.name):
            try:
                report = work()
            except Exception as error:  # noqa: BLE001 - one target holds up no other
                _log.error("%s in the work on the target", type(error).__name__, exc_info=True)
                report = self._internal_error_report(target, error)
        if report.plan is not None or report.failure is not None:  # else it was only observed
            self.record_report(target, report, demand)
        return report

    def _internal_error_report(self, target: Target, error: Exception) -> ReconcileReport:
        detail = str(error) if isinstance(error, RotatorError) else type(error).__name__
        now, earlier = self._state.clock.now(), self._state.registry.failures().get(target.name)
        cause = FailureCause(Reason.DEFECT, f"unexpected: {detail}")
        failure = build_next_failure(target.name, earlier, cause, now)
        return ReconcileReport(target, now, None, None, (), failure, failure.next_try)
