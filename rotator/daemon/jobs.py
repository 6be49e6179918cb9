"""Work of the whole process, such as a resync, in a thread of its own.

APScheduler only says when. It would skip a run while the last one is still at work, and wait for a
hanging one before the process can end.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from math import inf

from rotator.daemon.controller.watchdog import ActivityTracker
from rotator.errors import ShutdownRequestedError

_log = logging.getLogger(__name__)


class BackgroundJob:
    """One kind of work that never runs twice at once."""

    def __init__(self, name: str, work: Callable[[], None], progress: ActivityTracker) -> None:
        self._name = name
        self._work = work
        self._activity_tracker = progress
        self._lock = threading.Lock()
        self._run_requested = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Do the work now. If it is under way, do it once more afterwards."""
        with self._lock:
            self._run_requested = True
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                thread.start()
                self._thread = thread

    def join(self, seconds: float) -> None:
        """Wait until the work is done, for some seconds at most."""
        thread = self._thread
        if thread is not None:
            thread.join(seconds)

    def _run(self) -> None:
        while self._take_run_request():
            with self._activity_tracker.track_task(
                self._name, inf
            ):  # it may wait for Vault, or for workers
                try:
                    self._work()
                except ShutdownRequestedError:
                    pass  # nothing was begun
                except Exception as error:  # noqa: BLE001 - the next run may succeed
                    _log.error("%s in the job %s", type(error).__name__, self._name, exc_info=True)

    def _take_run_request(self) -> bool:
        with self._lock:
            again, self._run_requested = self._run_requested, False
            if not again:
                self._thread = None
            return again
