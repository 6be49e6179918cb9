"""The result of the last scan for ledgers of targets that only other configurations define."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager
from dataclasses import dataclass
from math import inf

from rotator.engine.fleet.single_flight import SingleFlight
from rotator.errors import RejectedError, UnauthorizedError


@dataclass(frozen=True, slots=True)
class PeerScanResult:
    """One finished scan.

    Attributes:
        started_at: the monotonic time at which the scan started.
        error: the rejection that kept some ledgers from being read, or None.
    """

    started_at: float = -inf
    error: RejectedError | UnauthorizedError | None = None


class PeerScan:
    """Lets all workers share one scan per resync interval. The ledgers go into the `KeyIndex`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._single_flight = SingleFlight()
        self._last_result = PeerScanResult()

    def single_flight(self, timeout: float | None) -> AbstractContextManager[bool]:
        """Return a context manager that admits one worker at a time to scan.

        It yields False if the lock was not acquired within `timeout`; see `SingleFlight.acquire`.
        """
        return self._single_flight.acquire(timeout)

    @property
    def last_result(self) -> PeerScanResult:
        """The last finished scan. Before the first one, its `started_at` is ``-inf``."""
        with self._lock:
            return self._last_result

    def record(self, started_at: float, error: RejectedError | UnauthorizedError | None) -> None:
        """Store the result of a finished scan."""
        with self._lock:
            self._last_result = PeerScanResult(started_at, error)
