"""Delivers an emergency's new keys while other targets' keys are still being revoked."""

import threading
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from copy import replace

from rotator.core.model.outcome import Outcome
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.operations.deliver import finish_emergency
from rotator.services.common.connection import Caller

_TIMEOUT_SECONDS = 15.0
"""How long a delivery waits for other processes. Hooks have their own timeout."""

_MAX_DELIVERIES = 16
"""How many targets are delivered concurrently. Their applications are failing."""


class EmergencyDeliveries:
    """A thread pool of its own, so that no hook delays the disabling of a leaked key."""

    def __init__(self, context: Context, caller: Caller) -> None:
        self._context = context
        self._caller = caller
        self._pool = ThreadPoolExecutor(_MAX_DELIVERIES)
        self._lock = threading.Lock()
        self._latest: dict[str, Future[Outcome]] = {}
        self._started: set[tuple[str, str]] = set()

    def start(self, outcome: Outcome) -> None:
        """Begin to deliver each key in an outcome and its `elsewhere`, unless that has begun."""
        with self._lock:
            for other in (*outcome.elsewhere, outcome):
                target = self._context.fleet.index.find_target(other.name)
                if target and other.new and (other.name, other.new) not in self._started:
                    self._started.add((other.name, other.new))
                    earlier = self._latest.get(other.name)
                    self._latest[other.name] = self._pool.submit(
                        self._deliver, target, other, earlier
                    )

    def finish(self, outcomes: Iterable[Outcome]) -> tuple[Outcome, ...]:
        """Wait for the deliveries of finished revocations, and return the outcomes with them."""
        self._context.wait_budget.refill()
        outcomes = tuple(outcomes)
        for outcome in outcomes:
            self.start(outcome)
        # A target's delivery is reported once, preferably with its own outcome.
        related = (other for outcome in outcomes for other in outcome.elsewhere)
        reported = {other.name: other for other in (*related, *outcomes) if other.new is not None}

        def add_delivery(outcome: Outcome) -> Outcome:
            if reported.get(outcome.name) is outcome and outcome.name in self._latest:
                result = self._latest[outcome.name].result()
                details = dict.fromkeys(filter(None, (outcome.detail, result.detail)))
                is_cut_off = outcome.is_success and outcome.old is not None
                late = (
                    "" if result.detail == outcome.detail else result.brief_detail or result.detail
                )
                delivery = result.delivery and replace(
                    result.delivery, is_cut_off=is_cut_off, late_detail=late
                )
                brief = "" if outcome.detail else result.brief_detail
                outcome = replace(
                    outcome, delivery=delivery, detail=" ".join(details), brief_detail=brief
                )
            return replace(outcome, elsewhere=tuple(map(add_delivery, outcome.elsewhere)))

        return tuple(map(add_delivery, outcomes))

    def close(self) -> None:
        """Wait for all deliveries, also after an error, because their old keys are revoked."""
        self._pool.shutdown()

    def _deliver(
        self, target: Target, outcome: Outcome, earlier: Future[Outcome] | None
    ) -> Outcome:
        # The earlier delivery was queued first, so it has a thread. It may have met this key.
        if earlier is not None and earlier.result().new == outcome.new:
            return earlier.result()
        operation = self._caller.start_operation(self._context, target, _TIMEOUT_SECONDS)
        return finish_emergency(operation, outcome)
