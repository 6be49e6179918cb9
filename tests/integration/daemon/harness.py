"""A daemon in this process, for tests that look inside."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta

from rotator.adapters.clock import SystemClock
from rotator.daemon.loop import Daemon
from rotator.web.audit_recorder import AuditRecorder
from rotator.web.metrics import MetricsCollector
from rotator.web.overview import OverviewCache
from rotator.web.page import StatusPage
from rotator.wiring import create_runtime
from tests.support.stand import Stand, eventually


class ShiftedClock(SystemClock):
    """The system's clock, in which all of a sudden it is later."""

    def __init__(self) -> None:
        self.shift = timedelta()

    def now(self) -> datetime:
        return super().now() + self.shift

    def monotonic(self) -> float:
        return super().monotonic() + self.shift.total_seconds()


@contextmanager
def running(stand: Stand, clock: SystemClock | None = None) -> Iterator[Daemon]:
    """A daemon that is stopped in good order at the end."""
    stop = threading.Event()
    services = create_runtime(stand.config(), mode="run", stopping=stop.is_set, clock=clock)
    daemon = Daemon(services, stop, load=stand.config)
    daemon.start()
    try:
        yield daemon
    finally:
        daemon.stop()
        eventually(lambda: not daemon.is_changing(), "changes in progress are finished", 60)
        with suppress(AssertionError):  # else a late job opens a connection that nobody closes
            eventually(lambda: not daemon.state.watchdog.activities(), "no job is left", 2)
        daemon.close()
        services.close()


def web_views(daemon: Daemon) -> tuple[StatusPage, MetricsCollector]:
    """Return the daemon's status page and metrics, without the cache of an earlier request."""
    state = daemon.state
    recorder, overviews = AuditRecorder(state.context.audit, state.clock), OverviewCache(state)
    return StatusPage(state, recorder, overviews), MetricsCollector(state, recorder, overviews)


def wait_until_reconciled(daemon: Daemon, *names: str) -> None:
    """Wait until targets were looked at."""
    eventually(
        lambda: set(names) <= set(daemon.state.registry.reports()), f"{names} were looked at"
    )


def wait_until_resynced(daemon: Daemon) -> None:
    """Wait until the first resync is over."""
    eventually(lambda: daemon.state.resynced_at, "the first resync is over")


def wait_until_rotated(daemon: Daemon) -> None:
    """Wait until no target waits any more to be rotated on request."""
    eventually(lambda: not daemon.state.registry.pending_requests(), "the request is fulfilled", 90)
