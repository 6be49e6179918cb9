"""Tracks served keys that no longer work, and workspaces that no longer exist."""

from __future__ import annotations

import threading
from collections.abc import Iterable


class DeadKeyTracker:
    """The targets whose served key is invalid. The planner compares their number with `max_dead`.

    Each key listing replaces the set. Between listings, reconciles add and remove single targets.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._targets: set[str] = set()
        self._unknown_workspaces: frozenset[str] = frozenset()

    def record_listing(
        self, dead_targets: Iterable[str], unknown_workspaces: Iterable[str]
    ) -> None:
        """Replace the state with what a listing of the account's keys shows."""
        targets, workspaces = set(dead_targets), frozenset(unknown_workspaces)
        with self._lock:
            self._targets, self._unknown_workspaces = targets, workspaces

    def mark_dead(self, target: str) -> None:
        """Record that a target's served key is invalid."""
        with self._lock:
            self._targets.add(target)

    def mark_alive(self, target: str) -> None:
        """Record that a target's served key is no longer known to be invalid."""
        with self._lock:
            self._targets.discard(target)

    def dead_targets(self) -> frozenset[str]:
        """Return the names of the targets whose served key is invalid."""
        with self._lock:
            return frozenset(self._targets)

    def count_excluding(self, target: str) -> int:
        """Return how many other targets have an invalid served key."""
        with self._lock:
            return len(self._targets) - (target in self._targets)

    @property
    def unknown_workspaces(self) -> frozenset[str]:
        """Workspaces that targets use, and whose last listing OpenRouter rejected."""
        with self._lock:
            return self._unknown_workspaces
