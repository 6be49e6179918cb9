"""What the daemon remembers of each target. The set of targets changes with a reload."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import RollBackKey, RotateKey
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.reconcile import ReconcileReport

_log = logging.getLogger(__name__)

_REQUEST_PENDING_REASONS = frozenset({Reason.CLAIMED, Reason.BACKING_OFF})
"""Why a demand waits although there was nothing to do."""


@dataclass(slots=True)
class RegistryEntry:
    """What is remembered of one target.

    Attributes:
        wake_at: when to look at it again, or None for the next resync.
        report: how the last look went, or None before the first.
        queued: whether a look waits for a worker or is under way.
        request: a rotation that was asked for and is not done yet, or None.
    """

    target: Target
    wake_at: datetime | None = None
    report: ReconcileReport | None = None
    queued: bool = False
    request: OperatorRequest | None = None


@dataclass(frozen=True, slots=True)
class TargetSetDiff:
    """How two sets of targets differ: names, in order."""

    added: tuple[str, ...]
    removed: tuple[str, ...]
    changed: tuple[str, ...]

    def __bool__(self) -> bool:
        return bool(self.added or self.removed or self.changed)

    def __str__(self) -> str:
        return (
            f"{len(self.added)} targets added, {len(self.removed)} removed, "
            f"{len(self.changed)} changed"
        )


class TargetRegistry:
    """The targets, and what is remembered of each. Safe to use from several threads.

    It also holds targets that were taken out of the configuration until their old keys are gone.
    """

    def __init__(self, targets: Iterable[Target]) -> None:
        self._lock = threading.Lock()
        self._entries = {target.name: RegistryEntry(target) for target in targets}

    def configure(self, targets: Iterable[Target]) -> TargetSetDiff:
        """Take another set of configured targets; what is known of those that stay, stays.

        If a target moved to another path, what was seen at the old one says nothing about it.
        """
        with self._lock:
            old = {name: each for name, each in self._entries.items() if each.target.is_configured}
            new = {target.name: target for target in targets}
            changed = [n for n in new.keys() & old.keys() if old[n].target != new[n]]
            self._entries = {}
            for name, target in new.items():
                entry = old.get(name) or RegistryEntry(target)
                if entry.target.secret != target.secret:
                    entry = RegistryEntry(target, queued=entry.queued, request=entry.request)
                entry.target = target
                self._entries[name] = entry
            return TargetSetDiff(
                tuple(sorted(new.keys() - old.keys())),
                tuple(sorted(old.keys() - new.keys())),
                tuple(sorted(changed)),
            )

    def targets(self) -> tuple[Target, ...]:
        """Return all configured targets, also those of groups' members."""
        with self._lock:
            return tuple(
                each.target for each in self._entries.values() if each.target.is_configured
            )

    def set_removed_targets(self, targets: Iterable[Target]) -> None:
        """Note which targets are no longer configured but still have old keys."""
        with self._lock:
            found = {target.name: RegistryEntry(target) for target in targets}
            kept = {
                name: each
                for name, each in self._entries.items()
                if each.target.is_configured or name in found
            }
            self._entries = found | kept

    def is_current(self, target: Target) -> bool:
        """Tell whether a target is still configured as it was."""
        with self._lock:
            entry = self._entries.get(target.name)
            return entry is not None and entry.target == target

    def reports(self) -> dict[str, ReconcileReport]:
        """Return the last report of each configured target that was looked at."""
        with self._lock:
            return {
                name: each.report
                for name, each in self._entries.items()
                if each.report is not None and each.target.is_configured
            }

    def report(self, name: str) -> ReconcileReport | None:
        """Return the last report of one target, or None."""
        with self._lock:
            entry = self._entries.get(name)
            return entry.report if entry is not None else None

    def snapshots(self, names: Iterable[str] | None = None) -> list[Snapshot]:
        """Return what the last looks at some configured targets saw, or at all of them."""
        with self._lock:
            found = (
                self._entries.get(name) for name in (self._entries if names is None else names)
            )
            reports = [each.report for each in found if each and each.target.is_configured]
        return [each.snapshot for each in reports if each and each.snapshot]

    def failures(self) -> dict[str, FailureRecord]:
        """Return the last failure of each target that has one."""
        return {
            name: each.failure for name, each in self.reports().items() if each.failure is not None
        }

    def due_target_names(self, now: datetime, *, all_targets: bool = False) -> list[str]:
        """Return the names of the targets that it is time to look at again."""
        with self._lock:
            return [
                name
                for name, each in self._entries.items()
                if each.report is not None
                and (all_targets or (each.wake_at is not None and each.wake_at <= now))
            ]

    def mark_queued(self, name: str) -> RegistryEntry | None:
        """Note that a look at a target waits for a worker.

        Returns:
            The target's entry, or None if one waits already or there is no such target.
        """
        with self._lock:
            entry = self._entries.get(name)
            if entry is None or entry.queued:
                return None
            entry.queued = True
            return entry

    def clear_queued(self, name: str) -> None:
        """Note that the look at a target is over, or was dropped."""
        with self._lock:
            entry = self._entries.get(name)
            if entry is not None:
                entry.queued = False

    def get(self, name: str) -> tuple[Target, FailureRecord | None, OperatorRequest | None] | None:
        """Return a target with its last failure and its demand, or None if it is gone."""
        with self._lock:
            entry = self._entries.get(name)
            if entry is None:
                return None
            return entry.target, entry.report.failure if entry.report else None, entry.request

    def record_report(
        self,
        target: Target,
        report: ReconcileReport,
        soonest: timedelta,
        demand: OperatorRequest | None = None,
    ) -> datetime | None:
        """Remember how a look went.

        Args:
            target: as it was when the look began.
            soonest: how long to wait at least if the report asks for another look at once.
            demand: the demand that the look began with, or None.

        Returns:
            When to look again, or None.
        """
        with self._lock:
            entry = self._entries.get(target.name)
            if entry is None or entry.target.secret != target.secret:
                return None
            _log_external_rotation(entry.report, report)
            entry.report, entry.wake_at = report, report.wake_at
            if entry.wake_at is not None and entry.wake_at <= report.finished_at:
                entry.wake_at = report.finished_at + soonest
            if entry.target != target:
                entry.wake_at = report.finished_at  # the policy was changed meanwhile
            if entry.request is not None:
                knew = entry.request is demand
                if knew and report.snapshot is not None and report.snapshot.request is not None:
                    entry.request = report.snapshot.request  # now it names the key to be replaced
                if _is_request_finished(entry.request, report, included_request=knew):
                    entry.request = None
                elif not knew and report.failure is None:
                    soon = report.finished_at + soonest  # it came after the look had begun
                    entry.wake_at = min(entry.wake_at or soon, soon)
            return entry.wake_at

    def request_rotation_of_all(self) -> list[str]:
        """Ask for a rotation of every target, and return those that did not wait for one yet."""
        with self._lock:
            names = []
            for name, entry in self._entries.items():
                if entry.target.is_configured and entry.request is None:
                    entry.request = OperatorRequest(names_target=False)
                    names.append(name)
            return names

    def pending_requests(self) -> dict[str, OperatorRequest]:
        """Return the demands that are not fulfilled yet, by target."""
        with self._lock:
            return {
                n: each.request for n, each in self._entries.items() if each.request is not None
            }


def _log_external_rotation(before: ReconcileReport | None, now: ReconcileReport) -> None:
    """Log which key is served if it was not this process that published it: the log has each one."""
    served = [
        each.snapshot.ledger.served
        for each in (before, now)
        if each is not None
        and each.snapshot is not None
        and each.snapshot.observed_ledger.ledger is not None
    ]
    if (
        len(served) < 2
        or served[1] is None
        or {RotateKey, RollBackKey}.intersection(now.executed_actions)
    ):
        return
    if served[0] is None or served[0].hash != served[1].hash:
        told = "target %s: now serves key %s, by a command or another process"
        _log.info(told, now.target.name, served[1].hash[:12])


def _is_request_finished(
    demand: OperatorRequest, report: ReconcileReport, *, included_request: bool
) -> bool:
    """Tell whether a demand is fulfilled, or cannot be while things are as they are.

    Args:
        report: of a look at the target.
        included_request: whether the look began with the demand.
    """
    ledger = report.snapshot.observed_ledger.ledger if report.snapshot is not None else None
    if ledger is not None and demand.is_rotation_done(ledger):
        return True
    chosen = report.plan
    if not included_request or chosen is None or chosen.action or report.failure is not None:
        return False
    return chosen.reason not in _REQUEST_PENDING_REASONS
