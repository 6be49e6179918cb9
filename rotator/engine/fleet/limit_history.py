"""History of the spending limits that this process has set on keys."""

from __future__ import annotations

import threading

from rotator.core.keys.model import KeyLimit

_WINDOW_SECONDS = 86400.0
_MAX_KEYS = 10_000


class LimitHistory:
    """Counts repeated writes of the same limit, which show that another writer keeps undoing it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_key: dict[str, tuple[KeyLimit, tuple[float, ...]]] = {}

    def record_write(self, key_hash: str, limit: KeyLimit, now: float) -> None:
        """Record that this process set a key's limit at the monotonic time `now`.

        A different limit replaces the key's history. With over `_MAX_KEYS` keys, all history is
        dropped.
        """
        with self._lock:
            if len(self._by_key) > _MAX_KEYS:
                self._by_key.clear()  # Bounds memory. A conflict is then noticed a little later.
            self._by_key[key_hash] = limit, (*self._recent_writes(key_hash, limit, now), now)

    def count_recent_writes(self, key_hash: str, limit: KeyLimit, now: float) -> int:
        """Return how often a key got this limit in the last day. Another limit resets the count."""
        with self._lock:
            return len(self._recent_writes(key_hash, limit, now))

    def _recent_writes(self, key_hash: str, limit: KeyLimit, now: float) -> tuple[float, ...]:
        """Return when the key got this limit in the last day. The caller holds the lock."""
        last_limit, times = self._by_key.get(key_hash, (None, ()))
        if last_limit != limit:
            return ()
        return tuple(time for time in times if time > now - _WINDOW_SECONDS)
