"""Suppresses findings that this process has already reported."""

from __future__ import annotations

import threading

FindingId = tuple[str, str | None]
"""Identifies a finding within its scope: a reason, and the hash of the affected key or None."""


class FindingDeduplicator:
    """Remembers active findings, so that each is reported once until it is resolved and recurs."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._active: dict[str, frozenset[FindingId]] = {}

    def record(
        self, scope: str, findings: frozenset[FindingId], *, complete: bool = True
    ) -> frozenset[FindingId]:
        """Record the current findings, and return those that are new.

        Args:
            scope: a target's name or, for an account-wide check, a string that no target can have.
            complete: whether these are all findings of the scope, so that all others are resolved.
        """
        with self._lock:
            previous = self._active.pop(scope, frozenset())
            if active := findings if complete else previous | findings:
                self._active[scope] = active
            return findings - previous
