"""What must be true after each scheduled run, whatever has happened to the applications."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache

from click.testing import Result

from rotator.sandbox.openrouter import key_hash
from tests.applications.model import Application, Machine, read_active_key

DEADLINE = timedelta(days=4 + 7)
"""The grace period that `add` writes, and the default drain deadline."""

SECOND_READING = timedelta(days=2)
"""How soon a run must disable a key that lacked only a second reading, or ask for attention."""

QUICK_ATTEMPTS = 6
"""How often a delivery may restart an application before it slows down to once a day."""


@dataclass
class RestartAllowance:
    """How many restarts of an application are acceptable while one key is served."""

    key: str | None
    since: datetime
    before: int
    outage_runs: int = 0


class Checker:
    """Follows the keys and the restarts, and collects the first violation of each invariant."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._served: dict[str, str] = {}
        self._replaced_at: dict[str, datetime] = {}
        self._old_keys: dict[str, list[str]] = {}
        self._undelivered: set[str] = set()
        self._delayed: set[str] = set()
        self._waiting_since: dict[str, datetime] = {}
        self._followed_restarts: dict[str, int] = {}
        self._allowances: dict[str, RestartAllowance] = {}
        self._last_restarts: dict[str, int] = {}
        self.violations: dict[str, str] = {}

    def _report(self, invariant: str, detail: str) -> None:
        if invariant not in self.violations:
            self._machine.note(f"VIOLATION: {invariant}: {detail}")
            self.violations[invariant] = "\n".join(self._machine.history[-25:])

    def require_success(self, command: str, result: Result) -> None:
        if result.exit_code:
            self._report(f"`{command}` succeeds", result.output)

    def require_revoked(self, key: str) -> None:
        if self._machine.works(key):
            self._report("a leaked key is revoked", key_hash(key)[:12])

    def allow_restart(self, application: Application) -> None:
        """Start a new count, because the owner has run a command that may restart."""
        self._allowances.pop(application.directory.name, None)

    def accept_kept_keys(self, output: str) -> None:
        """Exempt the old keys that `remove` has named, because the owner knows about them."""
        self._replaced_at = {
            key: at for key, at in self._replaced_at.items() if key_hash(key)[:12] not in output
        }

    def follow_keys(self, applications: Collection[Application]) -> None:
        """Record when each key stopped being served. Call this after every command."""
        served = self._machine.list_served_keys()
        for name, key in self._served.items():
            if served.get(name, key) != key:
                self._replaced_at[key] = self._machine.clock()
                self._old_keys.setdefault(name, []).append(key)
                self._undelivered.add(name)
        self._served |= served
        for key in served.values():
            self._replaced_at.pop(key, None)
        for application in applications:
            self._follow_delivery(application)

    def _follow_delivery(self, application: Application) -> None:
        """Start the grace period of an application's old keys again after a delayed delivery."""
        name = application.directory.name
        has_restarted = application.restarts > self._followed_restarts.get(name, 0)
        self._followed_restarts[name] = application.restarts
        if has_restarted and application.change not in ("broken", "flaky"):
            if name in self._delayed:
                for key in self._replaced_at.keys() & self._old_keys[name]:
                    self._replaced_at[key] = self._machine.clock()
            self._undelivered.discard(name)
            self._delayed.discard(name)
        elif name in self._undelivered:
            self._delayed.add(name)

    def check(self, applications: Collection[Application]) -> None:
        """Check all invariants. `status` runs only if a problem must be reported."""
        self.follow_keys(applications)
        status = cache(self._machine.status)
        for application in applications:
            if not application.change and not self._machine.works(application.loaded_key):
                self._report(
                    "an application with a working hook has a working key", application.target
                )
            self._check_file(application, status)
            self._check_restarts(application)
        self._check_old_keys(status)

    def _check_file(self, application: Application, status: Callable[[], tuple[int, dict]]) -> None:
        key = read_active_key(application.env_file)
        if key is None or application.change == "move" or self._machine.works(key):
            return
        states = {row["name"]: row["state"] for row in status()[1]["targets"]}
        if states[application.target] == "ok":
            self._report("a known file with a dead key is never ok", application.target)

    def _check_old_keys(self, status: Callable[[], tuple[int, dict]]) -> None:
        now = self._machine.clock()
        for key, replaced_at in self._replaced_at.items():
            if now - replaced_at <= DEADLINE or not self._machine.works(key):
                continue
            code, document = status()
            problems = [row for row in document["targets"] if row["state"] != "ok"]
            reported = json.dumps(document | {"targets": problems})
            # A failing target makes `status` exit 1, which takes precedence over 3.
            if code in (1, 3) and key_hash(key)[:12] in reported:
                self._waiting_since.pop(key, None)
            elif not self._waits_for_next_run(key, document):
                detail = f"{key_hash(key)[:12]}, replaced {now - replaced_at} ago"
                self._report("no old key works past its deadline unreported", detail)

    def _waits_for_next_run(self, key: str, document: dict) -> bool:
        """Return whether `status` names the key in a finding, for no longer than a reading takes."""
        now = self._machine.clock()
        findings = [finding for row in document["targets"] for finding in row["findings"]]
        is_named = any(finding["key"] == key_hash(key) for finding in findings)
        return is_named and now - self._waiting_since.setdefault(key, now) < SECOND_READING

    def _check_restarts(self, application: Application) -> None:
        """A working hook runs once for each key. A failing one is retried daily, or in an outage."""
        name = application.directory.name
        now = self._machine.clock()
        key = self._served.get(name)
        previous = self._last_restarts.get(name, 0)
        self._last_restarts[name] = application.restarts
        allowance = self._allowances.get(name)
        if allowance is None or allowance.key != key:
            allowance = self._allowances[name] = RestartAllowance(key, now, previous)
        allowance.outage_runs += self._may_have_outage(application)
        limit = 2  # a command and the following run may each have served a key
        if application.change:
            limit = QUICK_ATTEMPTS + (now - allowance.since).days + allowance.outage_runs
        if (restarts := application.restarts - allowance.before) > limit:
            self._report("restarts are bounded", f"{application.target}: {restarts} for one key")

    def _may_have_outage(self, application: Application) -> bool:
        """Return whether the application's key is dead, or was revoked and no successor has spent."""
        if not self._machine.works(application.loaded_key):
            return True
        if application.revoked_key is None:
            return False
        if self._machine.has_spent(application.loaded_key):
            application.revoked_key = None
        return True
