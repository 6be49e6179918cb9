"""A lock that lets one worker refresh a cache while the others wait for its result."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class SingleFlight:
    """Serializes the refreshes of one cache.

    A worker must check the cache after it has acquired the lock, because the previous holder may
    have refreshed it. This lock is separate from the one that protects the cached data, so that
    readers never wait for a slow service.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()

    @contextmanager
    def acquire(self, timeout: float | None) -> Iterator[bool]:
        """Hold the lock inside the block, and yield whether it was acquired in time.

        Args:
            timeout: seconds to wait for another worker, or None to wait indefinitely.
        """
        acquired = self._lock.acquire(timeout=-1 if timeout is None else timeout)
        try:
            yield acquired
        finally:
            if acquired:
                self._lock.release()
