"""Process-wide background jobs, such as the resync, each in a thread of its own.

APScheduler only triggers these jobs. If it ran them itself, it would skip a run while the previous
one is in progress, and a hung run would keep the process from exiting.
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
    """Runs a function in a background thread on request, never concurrently with itself.

    Any thread may call `start` and `join`. The thread exists only while there is work, and is a
    daemon thread, so it does not keep the process alive. `_lock` protects `_run_requested` and
    changes of `_thread`, and is not held while the function runs.
    """

    def __init__(
        self, name: str, work: Callable[[], None], activity_tracker: ActivityTracker
    ) -> None:
        self._name = name
        self._work = work
        self._activity_tracker = activity_tracker
        self._lock = threading.Lock()
        self._run_requested = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Request a run, and return immediately.

        Requests that arrive during a run are merged into one further run, because the current run
        may have read its input before they were made.
        """
        with self._lock:
            self._run_requested = True
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                thread.start()
                # Assigned last, so that `join` never sees a thread that has not started.
                self._thread = thread

    def join(self, seconds: float) -> None:
        """Wait until the job is idle, but no longer than `seconds`."""
        thread = self._thread
        if thread is not None:
            thread.join(seconds)

    def _run(self) -> None:
        """Run the function until no request is pending, and log its exceptions (job thread)."""
        while self._take_run_request():
            # No deadline between calls, because a job may wait for Vault to return, or for workers.
            with self._activity_tracker.track_task(self._name, inf):
                try:
                    self._work()
                except ShutdownRequestedError:
                    pass  # the change was rejected before it started
                except Exception as error:  # noqa: BLE001 - the next run may succeed
                    _log.error(
                        "unexpected %s in job %s", type(error).__name__, self._name, exc_info=True
                    )

    def _take_run_request(self) -> bool:
        """Consume the pending request and return True, or mark the job as idle and return False."""
        with self._lock:
            # The check and the release of the thread are one step. Otherwise a `start` between them
            # would rely on a thread that is about to exit, and its request would be lost.
            is_requested, self._run_requested = self._run_requested, False
            if not is_requested:
                self._thread = None
            return is_requested
