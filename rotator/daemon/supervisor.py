"""The main thread: it follows signals, and ends a process that hangs."""

from __future__ import annotations

import logging
import os
import queue
import signal
import threading
from typing import Self

from rotator.daemon.loop import Daemon
from rotator.daemon.systemd import SystemdNotifier

_log = logging.getLogger(__name__)

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
RELOAD_SIGNAL = signal.SIGHUP
ROTATE_SIGNAL = signal.SIGUSR1

_HEALTH_POLL_SECONDS = 1.0
_SHUTDOWN_POLL_SECONDS = 0.05
"""Seconds between two looks at the daemon."""

_MAX_UNHEALTHY_POLLS = 30
"""How many looks in a row must find trouble before the process ends itself. A process that was
paused needs a moment to catch up."""

_FINAL_LOG_WAIT_SECONDS = 1.0
"""Seconds that the log has for the reason."""


class SignalQueue:
    """Catches signals inside a ``with`` block, which must be in the main thread.

    Those that come before anybody waits are kept. After the block, only a stop still has an
    effect: nobody could follow the others, and by default they would kill the process.
    """

    def __init__(self) -> None:
        self._received: queue.SimpleQueue[int] = queue.SimpleQueue()

    def __enter__(self) -> Self:
        caught = (*STOP_SIGNALS, RELOAD_SIGNAL, ROTATE_SIGNAL)
        self._previous_handlers = {
            each: signal.signal(each, lambda number, _: self._received.put(number))
            for each in caught
        }
        return self

    def __exit__(self, *_: object) -> None:
        for number in STOP_SIGNALS:
            signal.signal(number, self._previous_handlers[number])
        for number in (RELOAD_SIGNAL, ROTATE_SIGNAL):
            signal.signal(number, signal.SIG_IGN)

    def wait(self, seconds: float) -> frozenset[int]:
        """Return the signals that came, or none after some seconds."""
        found: set[int] = set()
        try:
            found.add(self._received.get(timeout=seconds))
            while True:
                found.add(self._received.get_nowait())
        except queue.Empty:
            return frozenset(found)


def supervise(daemon: Daemon, signals: SignalQueue) -> None:
    """Run the daemon until a signal stops it. Must be called in the main thread."""
    systemd = SystemdNotifier(os.environ, daemon.state.clock)
    daemon.start()
    _run_until_stop_signal(daemon, signals, systemd)
    grace = daemon.state.config.daemon.shutdown_grace.total_seconds()
    late = threading.Timer(grace, _abort_process, (f"still not stopped after {grace:.0f} s",))
    late.daemon = True
    late.start()
    systemd.notify_stopping()
    daemon.stop()
    while daemon.is_changing():
        if signals.wait(_SHUTDOWN_POLL_SECONDS) & frozenset(STOP_SIGNALS):
            _abort_process("asked to stop a second time")
    daemon.close()
    late.cancel()


def _run_until_stop_signal(daemon: Daemon, signals: SignalQueue, systemd: SystemdNotifier) -> None:
    """Follow signals until one asks to stop."""
    every = (
        min(_HEALTH_POLL_SECONDS, systemd.watchdog_seconds / 4)
        if systemd.watchdog_seconds
        else _HEALTH_POLL_SECONDS
    )
    ready, troubled, pause, heartbeat_at = False, 0, 0.0, None
    while True:
        came, pause = signals.wait(pause), every
        if stop := came & frozenset(STOP_SIGNALS):
            _log.warning("%s: finishing the current step", signal.Signals(min(stop)).name)
            return
        if RELOAD_SIGNAL in came:
            systemd.notify_reloading()
            daemon.reload()
            ready = False
        if ROTATE_SIGNAL in came:
            daemon.rotate_all()
        daemon.keep_pace()
        ready = ready or systemd.notify_ready()
        systemd.set_status(daemon.state.summary())
        trouble = daemon.state.unhealthy_reason()
        troubled = troubled + 1 if trouble else 0
        if trouble is not None and troubled > _MAX_UNHEALTHY_POLLS:
            _abort_process(trouble)
        if trouble is None and daemon.state.heartbeat_at != heartbeat_at:
            heartbeat_at = daemon.state.heartbeat_at
            systemd.ping_watchdog()


def _abort_process(why: str) -> None:
    """End the process at once, without waiting for threads. The next start settles what was in progress."""
    # Whatever blocks the log must not keep the process.
    saying = threading.Thread(
        target=_log.critical, args=("%s: ending the process", why), daemon=True
    )
    saying.start()
    saying.join(_FINAL_LOG_WAIT_SECONDS)
    os._exit(1)
