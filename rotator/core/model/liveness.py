"""The sign of life: who looked after the targets last, and whether somebody should have since."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from rotator.core.formatting import format_time_ago, format_timestamp

LIVENESS_INTERVAL = timedelta(minutes=5)
"""How often a daemon gives its sign of life."""

_MAX_CRON_RUN_GAP = timedelta(days=2)
"""After so long, a job that runs every night has not come twice."""

_NO_RUN_PREFIX = "no run of rotator is known"
NO_RUN_MESSAGE = (
    f"{_NO_RUN_PREFIX}, and only a run disables old keys: start the service, or `rotator run --once` "
    "from cron"
)
LEGACY_DAEMON_WARNING = (
    f"{_NO_RUN_PREFIX}, but a daemon of 0.3.0 or earlier gives no sign of life, and may run: stop it first, with "
    "`systemctl stop rotator` or `kubectl -n rotator scale deployment rotator --replicas 0`"
)


@dataclass(frozen=True, slots=True)
class LastRun:
    """What a daemon, or `run --once` at its end, said of itself. All times are Vault's.

    Attributes:
        at: when that was.
        host: where it ran.
        can_write_audit: whether it could write its audit trail.
        next_at: when a daemon comes again, or None. One that stopped comes no more: it is `at`.
        rules_digest: of its configuration (`Config.rules`); empty if that is unknown.
    """

    at: datetime
    host: str
    can_write_audit: bool = True
    next_at: datetime | None = None
    rules_digest: str = ""

    def is_stale(self, now: datetime) -> bool:
        """Tell whether somebody should have run since."""
        return now > (
            self.next_at + LIVENESS_INTERVAL
            if self.next_at is not None
            else self.at + _MAX_CRON_RUN_GAP
        )

    def is_daemon_running(self, now: datetime) -> bool:
        """Tell whether a daemon runs, as far as is known: one that was killed could not say so."""
        return self.next_at is not None and self.next_at > self.at and not self.is_stale(now)

    def is_healthy(self, now: datetime) -> bool:
        return self.can_write_audit and not self.is_stale(now)

    def describe(self, now: datetime, rules: str) -> str:
        """Say when it last ran, and after a colon what to do, if that is long ago or in vain.

        Args:
            now: the time, by Vault.
            rules: of the configuration that the reader has.
        """
        told = f"rotator last ran {format_time_ago(self.at, now)} on {self.host}"
        if self.is_stale(now):
            return (
                f"{told}, and not since: start the service there, or `rotator run --once` from cron"
            )
        if not self.can_write_audit:
            why = f"`rotator check` on {self.host}, with the service's account, says why"
            return f"{told}, and cannot write its audit trail there, so no key is changed: {why}"
        if self.is_daemon_running(now) and self.rules_digest not in ("", rules):
            how = "`systemctl reload rotator`, or the signal SIGHUP"
            return f"rotator runs on {self.host} with other targets, groups or policies than this file has: reload it there ({how}), or correct this file"
        return f"rotator runs on {self.host}" if self.is_daemon_running(now) else told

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
        """Read what `to_json` returned; raises ValueError, TypeError or KeyError for anything else."""
        at, next_at = document["at"], document["next_at"]
        return cls(
            datetime.fromisoformat(at),
            str(document["host"]),
            document["records"] is True,
            datetime.fromisoformat(next_at) if next_at is not None else None,
            str(document.get("rules", "")),
        )
