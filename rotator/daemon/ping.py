"""Tells a dead man's switch that the daemon works, by requesting the URL in `notify.ping`."""

import logging
from collections.abc import Callable
from math import inf

from rotator.daemon.controller.state import DaemonState
from rotator.daemon.health import assess_daemon_health
from rotator.daemon.jobs import Job, JobSet

_log = logging.getLogger(__name__)

PING_INTERVAL_SECONDS = 300.0
"""Shorter than a schedule's interval, so that the same switch suits the daemon and a schedule."""


class PingJob:
    """Pings in a thread of its own, so that a slow server delays nothing else."""

    def __init__(self, state: DaemonState, jobs: JobSet, ping: Callable[[], str]) -> None:
        """Take a function that pings, and returns why that failed, or ""."""
        self._state = state
        self._ping = ping
        jobs.bind(Job.PING, self._run, self._is_due)
        self._next_at = -inf
        self._last_failure = ""

    def _is_due(self) -> bool:
        """Return whether a ping is due, the daemon can do its job, and no thread is hung."""
        state = self._state
        notify = state.config.notify
        if notify is None or notify.ping is None or state.clock.monotonic() < self._next_at:
            return False
        if state.has_undelivered_alerts is None:
            return False  # Otherwise, a daemon in a crash loop would ping, but never notify.
        return assess_daemon_health(state).can_work and state.unhealthy_reason() is None

    def _run(self) -> None:
        """Ping, and log a failure unless it repeats the previous one."""
        self._next_at = self._state.clock.monotonic() + PING_INTERVAL_SECONDS
        failure = self._ping()
        if failure and failure != self._last_failure:
            _log.warning("%s", failure)
        self._last_failure = failure
