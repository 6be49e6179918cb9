"""Virtual time for the daemon and a real Vault, so that a busy machine lengthens no outage."""

import re
import threading
from collections import Counter
from collections.abc import Callable
from copy import replace
from datetime import datetime, timedelta
from email.utils import format_datetime

from tests.support.clock import FIXED_DATE
from tests.support.network.proxy import Forward, Request, Response

_VAULT_TIMESTAMP = re.compile(rb'(?:(?<="(?:created|updated)_time":")|(?<="deletion_time":"))[^"]+')
"""Vault's own fields only. A ledger's `secret_created_time` is a copy that is already virtual."""

_MAX_BLOCKED_SECONDS = 30
"""How long a sleeping task waits for a working task, which may in turn wait for the sleeper."""


class VirtualTime:
    """A clock that only sleeps advance, and a replacement for the daemon's `TimerScheduler`.

    Attributes:
        settle: waits until the work that a timer has started is finished.
        on_advance: is called with the seconds that are about to pass.
    """

    def __init__(self) -> None:
        self.settle: Callable[[], object] = lambda: None
        self.on_advance: Callable[[float], None] = lambda _: None
        self._seconds = 0.0
        self._lock = threading.Lock()
        self._timers: dict[str, tuple[float, timedelta | None, Callable[[], object]]] = {}
        self._test_thread = threading.current_thread()
        self._tasks_changed = threading.Condition()
        self._wake_times: dict[int, float] = {}
        """When the task in each thread of a pool wakes up. A working task's time has passed."""

    def run_task(self, work: Callable[[], object]) -> object:
        """Run a task of a thread pool. While it works, no other task advances the time."""
        with self._tasks_changed:
            self._wake_times[threading.get_ident()] = 0
        try:
            return work()
        finally:
            with self._tasks_changed:
                del self._wake_times[threading.get_ident()]
                self._tasks_changed.notify_all()

    def _await_earlier_tasks(self, end: float) -> None:
        with self._tasks_changed:
            self._wake_times[threading.get_ident()] = end
            self._tasks_changed.notify_all()
            self._tasks_changed.wait_for(
                lambda: end <= min(self._wake_times.values()), _MAX_BLOCKED_SECONDS
            )

    def monotonic(self) -> float:
        with self._lock:
            self._seconds += 2e-6  # because rotator orders its observations by their times
            return self._seconds

    def now(self) -> datetime:
        return FIXED_DATE + timedelta(seconds=self.monotonic())

    __call__ = now

    def sleep(self, seconds: float) -> None:
        """Advance the time. Only the test's thread fires timers, as `settle` awaits the others."""
        end = self._seconds + seconds
        if threading.get_ident() in self._wake_times:
            self._await_earlier_tasks(end)
        while self._timers and threading.current_thread() is self._test_thread:
            name, (due, interval, work) = min(
                self._timers.copy().items(), key=lambda item: item[1][0]
            )
            if due > end:
                break
            self._advance_to(due)
            del self._timers[name]
            if interval is not None:
                self.run_every(interval, work, name)
            work()
            self.settle()
        self._advance_to(end)

    def _advance_to(self, seconds: float) -> None:
        self.on_advance(max(0.0, seconds - self._seconds))
        with self._lock:
            self._seconds = max(self._seconds, seconds)

    def run_every(self, interval: timedelta, work: Callable[[], object], name: str) -> None:
        self._timers[name] = (self._seconds + interval.total_seconds(), interval, work)

    def run_after(self, delay: timedelta, work: Callable[[], object], name: str) -> None:
        self._timers[name] = (self._seconds + delay.total_seconds(), None, work)

    def start(self) -> None:
        """Do nothing, because `sleep` fires the timers."""

    def stop(self) -> None:
        self._timers.clear()


class VaultTime:
    """A proxy's interceptor that gives a real Vault, whose clock cannot be set, the virtual time."""

    def __init__(self, now: Callable[[], datetime]) -> None:
        self.writes = Counter[str]()
        self._now = now
        self._timestamps: dict[bytes, bytes] = {}

    def __call__(self, request: Request, forward: Forward) -> Response:
        response = forward()
        self.writes[request.route] += request.method not in ("GET", "LIST")
        now = self._now()
        stamp = f"{now:%Y-%m-%dT%H:%M:%S.%fZ}".encode()
        # A version's timestamp first appears in the response to its write, and must never change.
        body = _VAULT_TIMESTAMP.sub(
            lambda match: self._timestamps.setdefault(match[0], stamp), response.body
        )
        headers = response.headers | {"Date": format_datetime(now, usegmt=True)}
        return replace(response, headers=headers, body=body)
