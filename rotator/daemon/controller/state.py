"""What the process knows of itself. The daemon writes it; systemd, the metrics and the page read it."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

from rotator.config import Config
from rotator.core.formatting import targets
from rotator.core.spending.credit import Credit
from rotator.core.spending.thresholds import Use
from rotator.daemon.controller.target_registry import Table
from rotator.daemon.controller.watchdog import Activity, Progress
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import Account
from rotator.errors import RotatorError, ServiceError, Unauthorised, Undecided
from rotator.ports import Clock

_LEAST_PATIENCE = 60.0


@dataclass(frozen=True, slots=True)
class Away:
    """Since when Vault does not answer, and why."""

    since: datetime
    why: str


@dataclass(slots=True)
class State:
    """The state of the process. Any thread may read it.

    Attributes:
        config: the configuration in force.
        holder: this process's name in claims.
        table: the targets, and how the last look at each went.
        progress: what each thread is doing.
        config_at: when the configuration in force was loaded.
        stop: set once the process was asked to stop.
        context: the ports, or None until Vault was reached.
        obstacle: what keeps the process from beginning, or None.
        vault_away: since when Vault does not answer, or None. No target is looked at meanwhile.
        listing: the last listing of the account if it shows dead keys, else None.
        uses: by target, what it spends, as the last listing showed it.
        used_at: when that was.
        heartbeat_at: the monotonic time of the last heartbeat, or None before the start.
        resynced_at: when the last complete resync ended, or None.
        resync_error: why the last resync was not complete, or None.
        notes: what a person should see of the secrets that name customers, and by what each is known.
        reload_error: why a newer configuration was refused, or None.
        key_expires_at: when the management key expires, or None for never or unknown.
        credit: what is left of the account's credit, or None if it bought none or nobody knows yet.
        runaways: by target, that it spends far more today than before.
    """

    config: Config
    holder: str
    clock: Clock
    table: Table
    progress: Progress
    started_at: datetime
    config_at: datetime
    stop: threading.Event = field(default_factory=threading.Event)
    context: Context | None = None
    obstacle: RotatorError | None = None
    vault_away: Away | None = None
    listing: Account | None = None
    uses: Mapping[str, Use] = field(default_factory=dict)
    used_at: datetime | None = None
    heartbeat_at: float | None = None
    resynced_at: datetime | None = None
    resync_error: str | None = None
    notes: Mapping[str, str] = field(default_factory=dict)
    reload_error: str | None = None
    key_expires_at: datetime | None = None
    credit: Credit | None = None
    runaways: Mapping[str, str] = field(default_factory=dict)

    def may_act(self) -> bool:
        """Tell whether work on targets may begin."""
        return self.context is not None and self.vault_away is None and not self.stop.is_set()

    def without_vault(self) -> Away | None:
        """Return since when Vault does not answer, also before the process could begin, or None."""
        waits = self.context is None and isinstance(self.obstacle, ServiceError)
        if waits and self.waits_for() == "Vault":
            return Away(self.started_at, str(self.obstacle))
        return self.vault_away

    def key_refused(self) -> str | None:
        """Return why OpenRouter refuses the management key, which stops all changes, or None."""
        if self.context is not None:
            return self.context.gate.refused()
        refused = isinstance(self.obstacle, Unauthorised) and self.obstacle.service == "openrouter"
        return str(self.obstacle) if refused else None

    def paused_until(self) -> datetime | None:
        """Return until when OpenRouter asked for a pause, or None."""
        return self.context.gate.paused_until() if self.context is not None else None

    def hanging(self) -> tuple[Activity, ...]:
        """Return what threads are doing that should have finished."""
        now = self.clock.monotonic()
        return tuple(each for each in self.progress.now() if each.until < now)

    def trouble(self) -> str | None:
        """Return why the process should be restarted, or None. Never an outage elsewhere."""
        now = self.clock.monotonic()
        for each in self.hanging():
            doing = f"waited for {each.call}" if each.call else "made no call"
            return f"{each.thread} ({each.task}) has {doing} for {now - each.since:.0f} s"
        patience = max(_LEAST_PATIENCE, 4 * self.config.daemon.heartbeat.total_seconds())
        age = now - self.heartbeat_at if self.heartbeat_at is not None else 0.0
        return f"no heartbeat for {age:.0f} s" if age > patience else None

    def question(self) -> str | None:
        """Return what only a person can answer before any key is changed, or None."""
        return str(self.obstacle) if isinstance(self.obstacle, Undecided) else None

    def waits_for(self) -> str | None:
        """Return what the process waits for before it begins, or None."""
        if self.context is not None:
            return "Vault" if self.vault_away is not None else None
        if self.question() is not None:
            return "a person's answer"
        away = isinstance(self.obstacle, ServiceError) and self.obstacle.service == "openrouter"
        return "OpenRouter" if away else "Vault"

    def summary(self) -> str:
        """Return how the process is doing, in one line."""
        if waits_for := self.waits_for():
            return f"waiting for {waits_for}"
        parts = [targets(len(self.table.targets()))]
        if waiting := len(self.table.demands()):
            parts.append(f"{waiting} waiting to be rotated on request")
        if self.key_refused() is not None:
            parts.append("all changes are stopped: OpenRouter refuses the management key")
        if self.resync_error is not None:
            parts.append("the last resync failed")
        if self.reload_error is not None:
            parts.append("the configuration file was changed but is not valid")
        return "; ".join(parts)
