"""What the process knows of itself. The daemon writes it; systemd, the metrics and the page read it."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

from rotator.config import Config
from rotator.core.formatting import format_target_count
from rotator.core.spending.credit import CreditBalance
from rotator.core.spending.thresholds import BudgetUsage
from rotator.daemon.controller.target_registry import TargetRegistry
from rotator.daemon.controller.watchdog import ActivityTracker, ThreadActivity
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import AccountListing
from rotator.errors import (
    OperatorActionRequiredError,
    RotatorError,
    ServiceError,
    UnauthorizedError,
)
from rotator.ports import Clock

_MIN_HEARTBEAT_TIMEOUT_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Outage:
    """Since when Vault does not answer, and why."""

    since: datetime
    cause: str


@dataclass(slots=True)
class DaemonState:
    """The state of the process. Any thread may read it.

    Attributes:
        config: the configuration in force.
        holder: this process's name in claims.
        registry: the targets, and how the last look at each went.
        watchdog: what each thread is doing.
        config_at: when the configuration in force was loaded.
        stop: set once the process was asked to stop.
        context: the ports, or None until Vault was reached.
        startup_error: what keeps the process from beginning, or None.
        outage: since when Vault does not answer, or None. No target is looked at meanwhile.
        listing: the last listing of the account if it shows dead keys, else None.
        budget_usage: by target, what it spends, as the last listing showed it.
        budget_usage_at: when that was.
        heartbeat_at: the monotonic time of the last heartbeat, or None before the start.
        resynced_at: when the last complete resync ended, or None.
        resync_error: why the last resync was not complete, or None.
        roster_warnings: what a person should see of the secrets that name customers, and by what each is known.
        reload_error: why a newer configuration was refused, or None.
        key_expires_at: when the management key expires, or None for never or unknown.
        credit: what is left of the account's credit, or None if it bought none or nobody knows yet.
        spend_anomalies: by target, that it spends far more today than before.
    """

    config: Config
    holder: str
    clock: Clock
    registry: TargetRegistry
    watchdog: ActivityTracker
    started_at: datetime
    config_at: datetime
    stop: threading.Event = field(default_factory=threading.Event)
    context: Context | None = None
    startup_error: RotatorError | None = None
    outage: Outage | None = None
    listing: AccountListing | None = None
    budget_usage: Mapping[str, BudgetUsage] = field(default_factory=dict)
    budget_usage_at: datetime | None = None
    heartbeat_at: float | None = None
    resynced_at: datetime | None = None
    resync_error: str | None = None
    roster_warnings: Mapping[str, str] = field(default_factory=dict)
    reload_error: str | None = None
    key_expires_at: datetime | None = None
    credit: CreditBalance | None = None
    spend_anomalies: Mapping[str, str] = field(default_factory=dict)

    def may_act(self) -> bool:
        """Tell whether work on targets may begin."""
        return self.context is not None and self.outage is None and not self.stop.is_set()

    def current_outage(self) -> Outage | None:
        """Return since when Vault does not answer, also before the process could begin, or None."""
        waits = self.context is None and isinstance(self.startup_error, ServiceError)
        if waits and self.waits_for() == "Vault":
            return Outage(self.started_at, str(self.startup_error))
        return self.outage

    def management_key_error(self) -> str | None:
        """Return why OpenRouter refuses the management key, which stops all changes, or None."""
        if self.context is not None:
            return self.context.rate_limiter.blocked_reason()
        refused = (
            isinstance(self.startup_error, UnauthorizedError)
            and self.startup_error.service == "openrouter"
        )
        return str(self.startup_error) if refused else None

    def paused_until(self) -> datetime | None:
        """Return until when OpenRouter asked for a pause, or None."""
        return self.context.rate_limiter.throttled_until() if self.context is not None else None

    def overdue_activities(self) -> tuple[ThreadActivity, ...]:
        """Return what threads are doing that should have finished."""
        now = self.clock.monotonic()
        return tuple(each for each in self.watchdog.activities() if each.deadline < now)

    def unhealthy_reason(self) -> str | None:
        """Return why the process should be restarted, or None. Never an outage elsewhere."""
        now = self.clock.monotonic()
        for each in self.overdue_activities():
            doing = f"waited for {each.call}" if each.call else "made no call"
            return f"{each.thread} ({each.task}) has {doing} for {now - each.since:.0f} s"
        patience = max(
            _MIN_HEARTBEAT_TIMEOUT_SECONDS, 4 * self.config.daemon.heartbeat.total_seconds()
        )
        age = now - self.heartbeat_at if self.heartbeat_at is not None else 0.0
        return f"no heartbeat for {age:.0f} s" if age > patience else None

    def question(self) -> str | None:
        """Return what only a person can answer before any key is changed, or None."""
        return (
            str(self.startup_error)
            if isinstance(self.startup_error, OperatorActionRequiredError)
            else None
        )

    def waits_for(self) -> str | None:
        """Return what the process waits for before it begins, or None."""
        if self.context is not None:
            return "Vault" if self.outage is not None else None
        if self.question() is not None:
            return "a person's answer"
        away = (
            isinstance(self.startup_error, ServiceError)
            and self.startup_error.service == "openrouter"
        )
        return "OpenRouter" if away else "Vault"

    def summary(self) -> str:
        """Return how the process is doing, in one line."""
        if waits_for := self.waits_for():
            return f"waiting for {waits_for}"
        parts = [format_target_count(len(self.registry.targets()))]
        if waiting := len(self.registry.pending_requests()):
            parts.append(f"{waiting} waiting to be rotated on request")
        if self.management_key_error() is not None:
            parts.append("all changes are stopped: OpenRouter refuses the management key")
        if self.resync_error is not None:
            parts.append("the last resync failed")
        if self.reload_error is not None:
            parts.append("the configuration file was changed but is not valid")
        return "; ".join(parts)
