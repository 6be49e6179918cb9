"""Logs, in one line, the targets that a request to rotate every target has skipped."""

import logging
from collections.abc import Iterable

from rotator.core.formatting import format_target_count
from rotator.core.model.actions import Plan
from rotator.core.reasons import Reason

_log = logging.getLogger(__name__)

_MAX_NAMES = 10


class SkippedRotations:
    """Collects skipped targets until each requested rotation was tried once. Not thread-safe.

    The line does not wait for the rotations to finish, because one may keep failing for days.
    """

    def __init__(self) -> None:
        self._untried: set[str] = set()
        self._names_by_reason: dict[Reason, list[str]] = {}

    def expect(self, names: Iterable[str]) -> None:
        """Postpone the line until the rotations of these targets were tried."""
        self._untried.update(names)

    def add(self, name: str, plan: Plan) -> None:
        """Record a target whose request has ended with this plan instead of a rotation."""
        reason = plan.reason
        if reason is Reason.NOT_DUE and plan.findings:  # for example, a foreign value
            reason = plan.findings[0].reason
        self._names_by_reason.setdefault(reason, []).append(name)

    def mark_tried(self, names: Iterable[str]) -> None:
        """Stop waiting for these targets, and log the line if they were the last."""
        self._untried.difference_update(names)
        if self._untried or not self._names_by_reason:
            return
        parts = []
        count = 0
        # Rare reasons come first, so that many suspended customers do not hide one held target.
        for reason, skipped in sorted(self._names_by_reason.items(), key=lambda item: len(item[1])):
            shown = sorted(skipped)[: max(0, _MAX_NAMES - count)]
            if omitted := len(skipped) - len(shown):
                shown.append(f"{omitted} more")
            parts.append(f"{', '.join(shown)} (`{reason}`)")
            count += len(skipped)
        self._names_by_reason.clear()
        message = "skipped the requested rotation of %s: %s"
        _log.warning(message, format_target_count(count), "; ".join(parts))
