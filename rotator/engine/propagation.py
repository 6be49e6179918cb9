"""How long OpenRouter may still accept keys that this process has disabled or deleted."""

from __future__ import annotations

import threading
from collections.abc import Iterable

_RETENTION_SECONDS = 3600.0
"""Seconds after its deadline for which a key is known. Without an end, a daemon would collect them all."""


class PropagationTracker:
    """The deadlines that follow from OpenRouter's `propagation_seconds`. Times are monotonic."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._deadlines: dict[str, float] = {}

    def record(self, key_hash: str, seconds: float, now: float) -> None:
        with self._lock:
            self._deadlines.pop(key_hash, None)
            self._deadlines[key_hash] = now + seconds
            while self._deadlines[oldest := next(iter(self._deadlines))] < now - _RETENTION_SECONDS:
                del self._deadlines[oldest]

    def has_deadline(self, key_hash: str) -> bool:
        """Return whether OpenRouter has given this process a figure for a key."""
        with self._lock:
            return key_hash in self._deadlines

    def remaining_seconds(self, now: float, hashes: Iterable[str] | None = None) -> float:
        """Return the seconds until all of some keys are rejected, or all known keys."""
        with self._lock:
            known = self._deadlines
            deadlines = (
                known.values() if hashes is None else (known.get(key, now) for key in hashes)
            )
            return max(0.0, max(deadlines, default=now) - now)
