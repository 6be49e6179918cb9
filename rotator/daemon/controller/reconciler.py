"""Looks at targets in worker threads: at once, or when it is time to."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial

from rotator.adapters.logs.format import log_context
from rotator.core.model.backoff import Cause, next_failure
from rotator.core.model.request import Demand
from rotator.core.reasons import Reason
from rotator.core.reasons import State as TargetState
from rotator.core.target import Access, Target
from rotator.daemon.controller.state import State
from rotator.daemon.controller.timers import Schedule
from rotator.daemon.controller.workers import Workers
from rotator.engine.observation.key_listing import Account
from rotator.engine.observation.key_watch import observe_with, observe_with_served_key
from rotator.engine.reconcile import Report, reconcile
from rotator.errors import RotatorError

_log = logging.getLogger("rotator.daemon.reconciler")

_SHOWN_BY_OPENROUTER = frozenset({TargetState.REFUSED, TargetState.OVER_LIMIT})


class Reconciler:
    """Reconciles targets, and remembers how it went. Safe to use from several threads."""

    def __init__(self, state: State, schedule: Schedule) -> None:
        self._state = state
        self._schedule = schedule
        self._workers = Workers(state.config.daemon.workers, state.progress)

    def stop(self) -> None:
        """Begin nothing new."""
        self._workers.stop()

    def queue_due(self, *, everything: bool = False) -> None:
        """Look at each target whose time has come, or at all."""
        for name in self._state.table.due(self._state.clock.now(), everything=everything):
            self.queue(name)

    def queue(self, name: str, account: Account | None = None) -> None:
        """Look at a target as soon as a worker is free, unless that is going to happen anyway.

        Args:
            name: the target's.
            account: a listing that has news about it, or None.
        """
        state = self._state
        if state.context is None or state.stop.is_set():
            return
        entry = state.table.queue(name)
        if entry is None:
            return
        report = entry.report
        planned = report.plan if report is not None else None
        if (
            account is not None
            and report is not None
            and report.changed
            and account.at <= report.at
        ):
            account = None  # it may show the keys as they were before that change
        is_new = report is None  # somebody may be waiting for its first key
        self._workers.submit(
            name,
            lambda: self._look(name, account),
            urgent=is_new
            or entry.target.access is Access.SUSPENDED
            or name in state.context.fleet.dead_keys.dead_targets()
            or (planned is not None and planned.urgent),
            due=entry.wake_at.timestamp() if entry.wake_at is not None else 0.0,
            ended=partial(state.table.unqueue, name),
        )

    def for_each(
        self,
        work: Callable[[Target], Report],
        targets: Iterable[Target],
        demands: dict[str, Demand],
    ) -> list[Report]:
        """Do some work on many targets, remember each report, and return all of them."""
        state = self._state
        context = state.context
        dead = context.fleet.dead_keys.dead_targets() if context is not None else frozenset()

        def one(target: Target) -> Report:
            if target.configured and not state.table.has(target):  # a reload took it away
                return Report(target, state.clock.now(), None, None)
            return self._remembering(target, demands.get(target.name), partial(work, target))

        return self._workers.map(one, targets, dead.__contains__)

    def remember(self, target: Target, report: Report, demand: Demand | None = None) -> None:
        """Remember how a look at a target went, and look again in time."""
        state = self._state
        heartbeat = state.config.daemon.heartbeat
        wake_at = state.table.note(target, report, heartbeat, demand)
        if wake_at is None or state.stop.is_set():
            return
        wait = wake_at - state.clock.now()
        if wait < heartbeat:  # else a heartbeat finds it
            self._schedule.after(wait, self.queue_due, f"target {target.name}")

    def _look(self, name: str, account: Account | None) -> None:
        found, context = self._state.table.get(name), self._state.context
        if found is None or context is None or self._state.stop.is_set():
            return
        target, earlier, demand = found
        if account is None and name in context.fleet.dead_keys.dead_targets():
            account = self._state.listing  # else the next look would take the key for a living one

        def work() -> Report:
            observation = None
            if account is not None:
                observation = observe_with(context, target, demand, account)
            elif self._was_rejected(name):
                observation = observe_with_served_key(context, target, demand)
            return reconcile(
                context, target, demand=demand, observation=observation, earlier=earlier
            )

        self._remembering(target, demand, work)

    def _was_rejected(self, name: str) -> bool:
        """Return whether the last pass found a rejection that only OpenRouter shows, not the ledger."""
        report = self._state.table.report(name)
        rejections = report.seen.rejections if report is not None else ()
        return any(finding.state in _SHOWN_BY_OPENROUTER for finding in rejections)

    def _remembering(
        self, target: Target, demand: Demand | None, work: Callable[[], Report]
    ) -> Report:
        with log_context(target=target.name):
            try:
                report = work()
            except Exception as error:  # noqa: BLE001 - one target holds up no other
                _log.error("%s in the work on the target", type(error).__name__, exc_info=True)
                report = self._defect(target, error)
        if report.plan is not None or report.failure is not None:  # else it was only observed
            self.remember(target, report, demand)
        return report

    def _defect(self, target: Target, error: Exception) -> Report:
        detail = str(error) if isinstance(error, RotatorError) else type(error).__name__
        now, earlier = self._state.clock.now(), self._state.table.failures().get(target.name)
        cause = Cause(Reason.DEFECT, f"unexpected: {detail}")
        failure = next_failure(target.name, earlier, cause, now)
        return Report(target, now, None, None, (), failure, failure.next_try)
