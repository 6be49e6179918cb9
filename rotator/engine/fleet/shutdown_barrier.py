"""Keeps the process from exiting in the middle of a change."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from rotator.errors import ShutdownRequestedError


class ShutdownBarrier:
    """Counts the changes in progress, and rejects new ones after it has been closed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._active_changes = 0
        self._closed = False

    @contextmanager
    def track_change(self) -> Iterator[None]:
        """Keep the barrier from closing inside the block. Blocks may be nested.

        Raises:
            ShutdownRequestedError: the barrier is closed, so the process would not wait for this.
        """
        with self._lock:
            if self._closed:
                raise ShutdownRequestedError("the process is shutting down")
            self._active_changes += 1
        try:
            yield
        finally:
            with self._lock:
                self._active_changes -= 1

    def try_close(self) -> bool:
        """Close the barrier unless a change is in progress, and return whether it is closed."""
        with self._lock:  # One step, so that no change can start between the check and the close.
            self._closed = not self._active_changes
            return self._closed

    def has_active_changes(self) -> bool:
        """Return whether any thread is inside `track_change`."""
        with self._lock:
            return self._active_changes > 0
