"""Cache of the plan for each target's last snapshot."""

from __future__ import annotations

import threading

from rotator.core.model.actions import Plan
from rotator.core.model.snapshot import Snapshot


class PlanCache:
    """Saves planning the same snapshot again for every key listing that is compared with it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_target: dict[str, tuple[Snapshot, Plan]] = {}

    def get(self, snapshot: Snapshot) -> Plan | None:
        """Return the plan that was stored for this very snapshot object, or None."""
        with self._lock:
            cached = self._by_target.get(snapshot.target.name)
        return cached[1] if cached is not None and cached[0] is snapshot else None

    def store(self, snapshot: Snapshot, plan: Plan) -> None:
        """Store a snapshot's plan, replacing that of the target's previous snapshot."""
        with self._lock:
            self._by_target[snapshot.target.name] = snapshot, plan

    def clear(self) -> None:
        with self._lock:
            self._by_target.clear()
