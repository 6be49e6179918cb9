"""Spaces out restarts, because systemd leaves a unit stopped that is started too often."""

import threading
from collections import Counter, deque

_WINDOW_SECONDS = 10.0
_MAX_RESTARTS = 4
"""systemd by default allows five starts in that window. One is left for the response to a leak."""


class RestartHistory:
    """The latest restarts of each application, which can have the keys of several targets.

    An application has several identifiers: its directory, and each command that restarts it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ended_at: dict[str, deque[float]] = {}
        self._running: Counter[str] = Counter()

    def try_begin(self, identifiers: frozenset[str], now: float, *, force: bool) -> bool:
        """Count a restart as running, or return False if it has to wait.

        The check and the count are one step, because several workers can run the same command.
        """
        with self._lock:
            if not force and any(self._is_at_limit(name, now) for name in identifiers):
                return False
            self._running.update(identifiers)
            return True

    def end(self, identifiers: frozenset[str], now: float) -> None:
        with self._lock:
            self._running.subtract(identifiers)
            for name in identifiers:
                self._ended_at.setdefault(name, deque(maxlen=_MAX_RESTARTS)).append(now)

    def _is_at_limit(self, identifier: str, now: float) -> bool:
        recent = sum(now - at < _WINDOW_SECONDS for at in self._ended_at.get(identifier, ()))
        return self._running[identifier] + recent >= _MAX_RESTARTS
