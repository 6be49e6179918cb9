"""The main thread: it follows signals, and ends a process that hangs."""

from __future__ import annotations

import logging
import os
import queue
import signal
import threading
from typing import Self

from rotator.daemon.loop import Daemon
from rotator.daemon.systemd import Systemd

_log = logging.getLogger(__name__)

STOP = (signal.SIGTERM, signal.SIGINT)
RELOAD = signal.SIGHUP
ROTATE = signal.SIGUSR1

_CHECK_EVERY = 1.0
_CHECK_WHILE_STOPPING = 0.05
"""Seconds between two looks at the daemon."""

_PATIENCE = 30
"""How many looks in a row must find trouble before the process ends itself. A process that was
paused needs a moment to catch up."""

_LAST_WORD = 1.0
"""Seconds that the log has for the reason."""


class Signals:
    """Catches signals inside a ``with`` block, which must be in the main thread.

    Those that come before anybody waits are kept. After the block, only a stop still has an
    effect: nobody could follow the others, and by default they would kill the process.
    """

    def __init__(self) -> None:
        self._came: queue.SimpleQueue[int] = queue.SimpleQueue()

    def __enter__(self) -> Self:
        caught = (*STOP, RELOAD, ROTATE)
        self._old = {
            each: signal.signal(each, lambda number, _: self._came.put(number)) for each in caught
        }
        return self

    def __exit__(self, *_: object) -> None:
        for number in STOP:
            signal.signal(number, self._old[number])
        for number in (RELOAD, ROTATE):
            signal.signal(number, signal.SIG_IGN)

    def wait(self, seconds: float) -> frozenset[int]:
        """Return the signals that came, or none after some seconds."""
        found: set[int] = set()
        try:
            found.add(self._came.get(timeout=seconds))
            while True:
                found.add(self._came.get_nowait())
        except queue.Empty:
            return frozenset(found)


def supervise(daemon: Daemon, signals: Signals) -> None:
    """Run the daemon until a signal stops it. Must be called in the main thread."""
    systemd = Systemd(os.environ, daemon.state.clock)
    daemon.start()
    _run(daemon, signals, systemd)
    grace = daemon.state.config.daemon.shutdown_grace.total_seconds()
    late = threading.Timer(grace, _give_up, (f"still not stopped after {grace:.0f} s",))
    late.daemon = True
    late.start()
    systemd.stopping()
    daemon.stop()
    while daemon.is_changing():
        if signals.wait(_CHECK_WHILE_STOPPING) & frozenset(STOP):
            _give_up("asked to stop a second time")
    daemon.close()
    late.cancel()


def _run(daemon: Daemon, signals: Signals, systemd: Systemd) -> None:
    """Follow signals until one asks to stop."""
    every = min(_CHECK_EVERY, systemd.watchdog / 4) if systemd.watchdog else _CHECK_EVERY
    ready, troubled, pause, heartbeat_at = False, 0, 0.0, None
    while True:
        came, pause = signals.wait(pause), every
        if stop := came & frozenset(STOP):
            _log.warning("%s: finishing the current step", signal.Signals(min(stop)).name)
            return
        if RELOAD in came:
            systemd.reloading()
            daemon.reload()
            ready = False
        if ROTATE in came:
            daemon.rotate_all()
        daemon.keep_pace()
        ready = ready or systemd.ready()
        systemd.status(daemon.state.summary())
        trouble = daemon.state.trouble()
        troubled = troubled + 1 if trouble else 0
        if trouble is not None and troubled > _PATIENCE:
            _give_up(trouble)
        if trouble is None and daemon.state.heartbeat_at != heartbeat_at:
            heartbeat_at = daemon.state.heartbeat_at
            systemd.alive()


def _give_up(why: str) -> None:
    """End the process at once, without waiting for threads. The next start settles what was in progress."""
    # Whatever blocks the log must not keep the process.
    saying = threading.Thread(
        target=_log.critical, args=("%s: ending the process", why), daemon=True
    )
    saying.start()
    saying.join(_LAST_WORD)
    os._exit(1)
