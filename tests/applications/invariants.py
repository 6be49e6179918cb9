"""What must be true after each scheduled run, whatever has happened to the applications."""

import json
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache

from click.testing import Result

from rotator.sandbox.openrouter import key_hash
from tests.applications.model import (
    MONTHLY_LIMIT,
    START,
    Application,
    Machine,
    Setup,
    Target,
    read_active_key,
)
from tests.support.engine.incidents import CUT_OFF, UNUSED_SUCCESSOR, classify_incident

DEADLINE = timedelta(days=4 + 7)
"""The grace period that `add` writes, and the default drain deadline."""

IDLE_DEADLINE = timedelta(days=35)
"""The deadline of a key that has spent, as long as no newer key has."""

SECOND_READING = timedelta(days=2)
"""How soon a run must disable a key that lacked only a second reading, or ask for attention."""

QUICK_ATTEMPTS = 6
"""How often a delivery may restart an application before it slows down to once a day."""

OUTAGE = timedelta(days=1)
"""For how long after a revocation every run may retry a failing hook."""

_DELIVERY_REASONS = frozenset({"file_unusable", "hook_detached", "hook_failed", "not_announced"})


@dataclass
class RestartAllowance:
    """How many restarts of an application are acceptable while one key is served."""

    key: str | None
    before: int
    last_restart: datetime = START


class Checker:
    """Follows the keys and the restarts, and collects the first violation of each invariant."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._served: dict[str, str] = {}
        self._replaced_at: dict[str, datetime] = {}
        self._old_keys: dict[str, list[str]] = {}
        self._undelivered: set[Application] = set()
        self._delayed: set[Application] = set()
        self._waiting_since: dict[str, datetime] = {}
        self._followed_restarts: dict[Application, int] = {}
        self._allowances: dict[Application, RestartAllowance] = {}
        self._last_restarts: dict[Application, int] = {}
        self._promised: set[str] = set()
        self._leaked: set[str] = set()
        self.violations: dict[str, str] = {}

    def _report(self, invariant: str, detail: str) -> None:
        if invariant not in self.violations:
            self._machine.note(f"VIOLATION: {invariant}: {detail}")
            self.violations[invariant] = "\n".join(self._machine.history[-25:])

    def require_success(self, command: str, result: Result) -> None:
        if result.exit_code:
            self._report(f"`{command}` succeeds", result.output)

    def require_revoked(self, key: str) -> None:
        self._leaked.add(key_hash(key))
        if self._machine.works(key):
            self._report("a leaked key is revoked", key_hash(key)[:12])

    def report_missing_advice(self, command: str, output: str) -> None:
        self._report(f"`status` advises `{command}`", output)

    def require_solved(self, target: Target) -> None:
        """Check that a target's delivery has no problem left after the advised command."""
        for row in self._machine.status()[1]["targets"]:
            problems = filter(None, (*row["findings"], row["failure"]))
            remaining = [problem for problem in problems if problem["reason"] in _DELIVERY_REASONS]
            if row["name"] == target.name and remaining:
                self._report("the advised command ends the problem", str(remaining))

    def allow_restart(self, application: Application) -> None:
        """Start a new count, because the owner has run a command that may restart."""
        restarts = application.restarts - self._last_restarts.get(application, 0)
        if restarts > 3:  # a retry, a rotation that was due, and the command itself
            self._report("restarts are bounded", f"{application}: {restarts} for one command")
        self._last_restarts[application] = application.restarts
        self._allowances.pop(application, None)

    def follow_removal(self, output: str) -> None:
        """Exempt the old keys that `remove` keeps, and hold it to those that it retires."""
        for key in list(self._replaced_at):
            if re.search(rf"Keeps .*{key_hash(key)[:12]}", output):
                del self._replaced_at[key]
            elif re.search(rf"Retires .*{key_hash(key)[:12]}", output):
                self._promised.add(key)
                self._replaced_at[key] = self._machine.clock()

    def follow_deleted(self, application: Application) -> None:
        """Note that the removal of an application has completed the delivery that it delayed."""
        if application in self._delayed:
            self.restart_deadlines(application.target)

    def restart_deadlines(self, target: Target) -> None:
        """Give a target's old keys their time again, after something has delayed their drain."""
        for key in self._replaced_at.keys() & self._old_keys.get(target.secret, ()):
            self._replaced_at[key] = self._machine.clock()
            self._waiting_since.pop(key, None)

    def follow_keys(self, applications: Collection[Application]) -> None:
        """Record when each key stopped being served. Call this after every command."""
        served = self._machine.list_served_keys()
        for name, key in self._served.items():
            if served.get(name, key) != key:
                self._replaced_at[key] = self._machine.clock()
                self._old_keys.setdefault(name, []).append(key)
                self._undelivered |= {app for app in applications if app.target.secret == name}
        self._served |= served
        for key in served.values():
            self._replaced_at.pop(key, None)
        for application in applications:
            self._follow_delivery(application)

    def _follow_delivery(self, application: Application) -> None:
        """Start the grace period of an application's old keys again after a delayed delivery."""
        has_restarted = application.restarts > self._followed_restarts.get(application, 0)
        self._followed_restarts[application] = application.restarts
        if has_restarted and application.change not in ("broken", "flaky"):
            if application in self._delayed:
                self.restart_deadlines(application.target)
            self._undelivered.discard(application)
            self._delayed.discard(application)
        elif application in self._undelivered:
            self._delayed.add(application)

    def run_and_check(self, applications: Collection[Application]) -> None:
        """Make a scheduled run, and check all invariants. `status` runs only if it is needed."""
        held = {app.target for app in applications if app.target.hold_ends}
        protected = {target: self._list_working_keys(target) for target in held}
        self._machine.rotator("run", "--once")
        self.follow_keys(applications)
        for target, keys in protected.items():
            self.restart_deadlines(target)
            if self._list_working_keys(target) != keys:
                self._report("a held target's keys stay as they are", target.name)
        status = cache(self._machine.status)
        for application in applications:
            has_working_hook = not (application.change or application.target.former_name)
            if has_working_hook and not self._machine.works(application.loaded_key):
                self._report(
                    "an application with a working hook has a working key", str(application)
                )
            if application.change == "stale":
                self._check_key_in_use(application)
            if application.target.setup is Setup.LIMITED:
                self._check_limit(application.target)
            if application.target.setup is not Setup.PUSHED:
                self._check_file(application, status)
            if application.target.has_reused_name:
                self._check_own_keys(application.target, status)
            self.check_restarts(application)
        self._check_old_keys(status)
        self._check_incidents()

    def _check_incidents(self) -> None:
        for event in self._machine.read_new_events():
            if event["event"] != "target.attention":
                continue
            detail = event["detail"]
            kind = CUT_OFF if UNUSED_SUCCESSOR in detail else classify_incident(detail)
            is_leak = kind == CUT_OFF and event["key_hash"] in self._leaked
            if kind and not is_leak:
                self._report("no reset or routine rotation is an incident", str(event))

    def _list_keys(self, target: Target) -> set[str]:
        return {self._served[target.secret], *self._old_keys.get(target.secret, ())}

    def _list_working_keys(self, target: Target) -> set[str]:
        return set(filter(self._machine.works, self._list_keys(target)))

    def _check_key_in_use(self, application: Application) -> None:
        has_leaked = (application.target.revoked_at or START) >= application.change_began
        if not has_leaked and not self._machine.works(application.loaded_key):
            self._report("an old key that is used daily keeps working", str(application))

    def _check_limit(self, target: Target) -> None:
        """The keys can spend if, and only if, all keys together have not reached the limit."""
        look_up = self._machine.look_up
        spent = sum(look_up(key)["usage_monthly"] for key in self._list_keys(target))
        for key in self._list_working_keys(target):
            remaining = look_up(key)["limit_remaining"]
            if remaining is None or (remaining > 0) != (spent < MONTHLY_LIMIT):
                detail = (
                    f"{target.name} spent {spent}, and {key_hash(key)[:12]} has {remaining} left"
                )
                self._report("a limit counts each key's spending once", detail)

    def _check_own_keys(self, target: Target, status: Callable[[], tuple[int, dict]]) -> None:
        for key in {*self._served.values(), *self._replaced_at} - self._list_keys(target):
            if (
                self._machine.works(key)
                and f"/{target.name}/" in self._machine.look_up(key)["name"]
            ):
                rows = [row for row in status()[1]["targets"] if row["name"] == target.name]
                if key_hash(key) in json.dumps(rows):
                    self._report("a reused name takes no key of the renamed target", target.name)

    def _check_file(self, application: Application, status: Callable[[], tuple[int, dict]]) -> None:
        key = read_active_key(application.env_file)
        if key is None or application.change == "move" or self._machine.works(key):
            return
        states = {row["name"]: row["state"] for row in status()[1]["targets"]}
        if states[application.target.name] == "ok":
            self._report("a known file with a dead key is never ok", str(application))

    def _check_old_keys(self, status: Callable[[], tuple[int, dict]]) -> None:
        now = self._machine.clock()
        for key, replaced_at in self._replaced_at.items():
            if now - replaced_at <= DEADLINE or not self._machine.works(key):
                continue
            if key in self._promised:
                # The first late run may only take a reading, which the drain check compares later.
                if now - self._waiting_since.setdefault(key, now) > DEADLINE:
                    self._report("`remove` retires the keys that it says", key_hash(key)[:12])
                continue
            if now - replaced_at <= IDLE_DEADLINE and self._awaits_paid_request(key):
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

    def _awaits_paid_request(self, key: str) -> bool:
        """Return whether an old key has spent, and no later key of rotator has since its drain began.

        A pasted key's total may be from before it was served, so it need not end the wait.
        """
        secret, keys = next(item for item in self._old_keys.items() if key in item[1])
        newer = [*keys[keys.index(key) + 1 :], self._served[secret]]
        records = map(self._machine.look_up, newer)
        has_switched = any(
            datetime.fromisoformat(record["last_used_at"]) > self._replaced_at[key]
            for record in records
            if record["usage"] and record["name"] != "console"
        )
        return bool(self._machine.look_up(key)["usage"]) and not has_switched

    def _waits_for_next_run(self, key: str, document: dict) -> bool:
        """Return whether `status` names the key in a finding, for no longer than a reading takes."""
        now = self._machine.clock()
        findings = [finding for row in document["targets"] for finding in row["findings"]]
        is_named = any(finding["key"] == key_hash(key) for finding in findings)
        return is_named and now - self._waiting_since.setdefault(key, now) < SECOND_READING

    def check_restarts(self, application: Application) -> None:
        """A working hook runs once for each key. A failing one is retried daily, or in an outage."""
        target = application.target
        now = self._machine.clock()
        key = self._machine.list_served_keys().get(target.secret)
        previous = self._last_restarts.get(application, 0)
        self._last_restarts[application] = application.restarts
        allowance = self._allowances.get(application)
        if allowance is None or allowance.key != key:
            allowance = self._allowances[application] = RestartAllowance(key, previous)
        if application.restarts == previous:
            return
        restarts = application.restarts - allowance.before
        is_outage = target.revoked_at is not None and now - target.revoked_at < OUTAGE
        is_daily = now - allowance.last_restart >= timedelta(days=1)
        allowance.last_restart = now
        is_allowed = restarts <= 2  # a command and the following run may each have served a key
        if application.change:
            is_retry = application.restarts == previous + 1 and (is_outage or is_daily)
            is_allowed = is_retry or restarts <= QUICK_ATTEMPTS
        if not is_allowed:
            self._report("restarts are bounded", f"{application}: {restarts} for one key")
