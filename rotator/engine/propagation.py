"""How long OpenRouter may still accept keys that this process has disabled or deleted."""

import threading
from collections.abc import Iterable

_RETENTION_SECONDS = 3600.0
"""How long a key is remembered after its deadline. This bounds a daemon's memory."""


class PropagationTracker:
    """Tracks until when each disabled or deleted key may still work. All times are monotonic.

    The deadlines come from `propagation_seconds` in OpenRouter's responses.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._deadlines: dict[str, float] = {}

    def record(self, key_hash: str, seconds: float, now: float) -> None:
        """Set a key's deadline to `seconds` after `now`, and forget long-expired deadlines."""
        with self._lock:
            # Reinserting keeps the dict in the order of recording, on which the eviction relies.
            self._deadlines.pop(key_hash, None)
            self._deadlines[key_hash] = now + seconds
            while self._deadlines[oldest := next(iter(self._deadlines))] < now - _RETENTION_SECONDS:
                del self._deadlines[oldest]

    def has_deadline(self, key_hash: str) -> bool:
        """Return whether a deadline is recorded for a key, even one that has passed."""
        with self._lock:
            return key_hash in self._deadlines

    def remaining_seconds(self, now: float, hashes: Iterable[str] | None = None) -> float:
        """Return the seconds until OpenRouter rejects the given keys, by default all of them.

        A key without a recorded deadline counts as already rejected.
        """
        with self._lock:
            known = self._deadlines
            deadlines = (
                known.values()
                if hashes is None
                else (known.get(key_hash, now) for key_hash in hashes)
            )
            return max(0.0, max(deadlines, default=now) - now)
