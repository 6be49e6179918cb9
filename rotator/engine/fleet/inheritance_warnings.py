"""Warnings about what a new key did not inherit from the key that it replaced."""

from __future__ import annotations

import threading


class InheritanceWarnings:
    """Keeps the warnings of each target's last rotation, because commands do not show the log.

    It also remembers which lost key settings were reported, to report each once per process.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._warnings_by_target: dict[str, tuple[str, ...]] = {}
        self._reported_settings: set[str] = set()

    def add_warning(self, target: str, warning: str) -> None:
        with self._lock:
            self._warnings_by_target[target] = (*self._warnings_by_target.get(target, ()), warning)

    def pop_warnings(self, target: str) -> tuple[str, ...]:
        """Remove and return a target's warnings."""
        with self._lock:
            return self._warnings_by_target.pop(target, ())

    def has_unreported_settings(self, settings: frozenset[str]) -> bool:
        """Return whether this process has yet to report the loss of any of these key settings."""
        with self._lock:
            return not settings <= self._reported_settings

    def mark_settings_reported(self, settings: frozenset[str]) -> frozenset[str]:
        """Mark lost settings as reported, and return those that had not been reported before."""
        with self._lock:
            new = settings - self._reported_settings
            self._reported_settings |= new
            return new
