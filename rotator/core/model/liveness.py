"""The liveness record: when and where rotator last ran, and whether its next run is overdue."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from rotator.core.formatting import format_time_ago, format_timestamp

LIVENESS_INTERVAL = timedelta(minutes=5)
"""How often a daemon writes the liveness record."""

_MAX_CRON_RUN_GAP = timedelta(days=2)
"""The age at which a record from `run --once` is stale: a nightly job has then missed two runs."""

_NO_RUN_PREFIX = "there is no record of `rotator run`"
NO_RUN_MESSAGE = (
    f"{_NO_RUN_PREFIX}, which is what disables old keys: start the daemon, or schedule runs "
    "with `rotator service install`"
)
NOT_STARTED_MESSAGE = (
    "rotator has not run yet: to rotate keys on a schedule, run `rotator service install`"
)
"""For a new installation. It has no old keys yet, so this is advice and not a warning."""
LEGACY_DAEMON_WARNING = (
    f"{_NO_RUN_PREFIX}, but daemons of 0.3.0 or earlier leave no record, so one may be running: "
    "stop it first, with `systemctl stop rotator` or `kubectl -n rotator scale deployment rotator --replicas 0`"
)


@dataclass(frozen=True, slots=True)
class LastRun:
    """The liveness record, which a daemon writes periodically and `run --once` when it finishes.

    All times are by Vault's clock.

    Attributes:
        at: when the record was written.
        host: the host of the process that wrote it.
        can_write_audit: whether that process could write its audit trail.
        next_at: when the daemon will write the next record. It equals `at` if the daemon has
            stopped, and is None for `run --once`.
        rules_digest: the digest of the process's configuration (`Config.rules`), or "" if unknown.
    """

    at: datetime
    host: str
    can_write_audit: bool = True
    next_at: datetime | None = None
    rules_digest: str = ""

    def is_stale(self, now: datetime) -> bool:
        """Return whether a daemon or cron job should have written a newer record by now."""
        return now > (
            self.next_at + LIVENESS_INTERVAL
            if self.next_at is not None
            else self.at + _MAX_CRON_RUN_GAP
        )

    def is_daemon_running(self, now: datetime) -> bool:
        """Return whether a daemon seems to be running.

        A daemon that was killed seems to be running until its record is stale.
        """
        return self.next_at is not None and self.next_at > self.at and not self.is_stale(now)

    def is_healthy(self, now: datetime) -> bool:
        """Return whether the record is current, and its process can write the audit trail."""
        return self.can_write_audit and not self.is_stale(now)

    def describe(self, now: datetime, rules: str) -> str:
        """Return a line that says when and where rotator last ran.

        If there is a problem, the advice follows the first ": ". `rotator check` splits the line
        there, and treats a line with advice as a warning.

        Args:
            now: the time by Vault's clock.
            rules: the digest of the caller's configuration, to compare with the daemon's.
        """
        last_ran = f"rotator last ran {format_time_ago(self.at, now)} on {self.host}"
        if self.is_stale(now):
            return f"{last_ran}, and its next run is overdue: start the daemon there, or schedule runs with `rotator service install`"
        if not self.can_write_audit:
            advice = f"to find the cause, run `rotator check` on {self.host} as the service's user"
            return f"{last_ran}, and cannot write its audit trail there, so no key is changed: {advice}"
        if self.is_daemon_running(now) and self.rules_digest not in ("", rules):
            reload_hint = "`systemctl reload rotator`, or send SIGHUP"
            return f"rotator is running on {self.host} with targets, groups or policies that differ from this file: reload it there ({reload_hint}), or correct this file"
        return f"rotator is running on {self.host}" if self.is_daemon_running(now) else last_ran

    def to_json(self) -> dict[str, Any]:
        return {
            "at": format_timestamp(self.at),
            "host": self.host,
            "records": self.can_write_audit,
            "next_at": format_timestamp(self.next_at),
            "rules": self.rules_digest,
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> LastRun:
        """Parse a document that `to_json` returned.

        Raises:
            ValueError, TypeError, KeyError: the document is damaged.
        """
        at, next_at = document["at"], document["next_at"]
        return cls(
            datetime.fromisoformat(at),
            str(document["host"]),
            document["records"] is True,
            datetime.fromisoformat(next_at) if next_at is not None else None,
            str(document.get("rules", "")),
        )
