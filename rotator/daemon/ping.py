"""Tells a dead man's switch that the daemon works, by requesting the URL in `notify.ping`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf

from rotator.daemon.controller.state import DaemonState
from rotator.daemon.health import assess_daemon_health
from rotator.daemon.jobs import BackgroundJob

_log = logging.getLogger(__name__)

PING_INTERVAL_SECONDS = 300.0
"""Shorter than a schedule's interval, so that the same switch suits the daemon and a schedule."""


class PingJob:
    """Pings in a thread of its own, so that a slow server delays nothing else."""

    def __init__(self, state: DaemonState, ping: Callable[[], str]) -> None:
        """Take a function that pings, and returns why that failed, or ""."""
        self._state = state
        self._ping = ping
        self._job = BackgroundJob("ping", self._run, state.watchdog)
        self._next_at = -inf
        self._last_failure = ""

    def start_if_due(self) -> None:
        """Start a ping if the daemon can do its job, and none of its threads is hung."""
        state = self._state
        now = state.clock.monotonic()
        can_work = assess_daemon_health(state).can_work
        if now >= self._next_at and can_work and state.unhealthy_reason() is None:
            self._next_at = now + PING_INTERVAL_SECONDS
            self._job.start()

    def _run(self) -> None:
        """Ping, and log a failure unless it repeats the previous one."""
        failure = self._ping()
        if failure and failure != self._last_failure:
            _log.warning("%s", failure)
        self._last_failure = failure
