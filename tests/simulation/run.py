"""One simulation run: replicas of the real engine on the fakes, with injected faults.

`Simulation` holds the true state and injects the scenario's faults. A `Replica` models the daemon's
loop, and a plain `Process` runs one operator command. After the scenario's duration, fault
injection stops and every target must converge.
"""

import contextlib
import hashlib
import random
from collections import Counter
from collections.abc import Callable, Iterator
from copy import replace
from datetime import datetime, timedelta
from typing import cast

from rotator.core.keys.marker import parse_marker
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.outcome import Outcome
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import PlannerSettings, ProcessIdentity, Snapshot
from rotator.core.reasons import Reason
from rotator.core.scheduling.schedule import BACKOFF_CAP
from rotator.core.target import AccessState, Target
from rotator.engine.context import Context
from rotator.engine.fleet import Fleet
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.observation.key_watch import observe_with_listing, poll_key_listing
from rotator.engine.observation.known_files import have_files_changed
from rotator.engine.observation.secret_watch import SecretChangeDetector
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.engine.resync import close_interrupted_intents, resync
from rotator.engine.usage import update_usage
from rotator.errors import AuditUnavailableError, RotatorError, ServiceError, UnauthorizedError
from rotator.events import Phase, Result
from rotator.ports import UnsettledIntent
from tests.simulation import deliveries, operator_actions
from tests.simulation.invariants import COMMAND_TIMEOUT_SECONDS, OTHER, SimulationChecker
from tests.simulation.key_rule import UnmanagedKeys
from tests.simulation.ports import (
    SimulatedAccount,
    SimulatedFaults,
    SimulatedIssuer,
    SimulatedLedgers,
    SimulatedSecrets,
    VaultView,
)
from tests.simulation.scenario import Injection, Scenario
from tests.simulation.scheduler import Scheduler
from tests.simulation.vault_changes import VaultChanges
from tests.support.clock import SkewedClock
from tests.support.engine.delivery_invariants import DeliveryChecker, format_file
from tests.support.engine.invariants import FIELD, BrokenInvariantError
from tests.support.fakes.applications import FakeApplications
from tests.support.fakes.audit import FakeAudit, FakeTrail
from tests.support.fakes.faults import Kind, ProcessDeath
from tests.support.fakes.vault import FakeVault
from tests.support.scenarios.delays import measured_profile

INSTALLATION = "00112233445566aa"
HEARTBEAT = 15.0
MAX_CONVERGENCE_HOURS = 96
MAX_RECONCILES = 600
"""The most reconciles that a target may need to converge after the faults have stopped."""

POLL_SECONDS = 1800.0
"""The interval between key listings. The real daemon polls more often."""

QUIET_SECONDS = BACKOFF_CAP.total_seconds() + 900.0
"""After this long without faults, no key of a suspended or ended target may work."""

RELOAD_DELAYS = (0.0, 0.0, 20.0, 90.0)
"""The possible delays, in seconds, before a replica loads a changed configuration."""


class Process:
    """A simulated daemon or command, with its own clock and caches.

    Attributes:
        file: the names of the targets in its configuration file, or None for all targets.
        loaded_targets: the simulation's targets at the time when it last loaded its configuration.
        killed: whether it is down, or will crash at its next call.
        down_for: the seconds between a crash and the restart.
    """

    def __init__(
        self, sim: Simulation, name: str, skew: float = 0.0, file: frozenset[str] | None = None
    ) -> None:
        self.sim = sim
        self.name = name
        self.file = file
        self.clock = SkewedClock(sim.scheduler)
        self.clock.skew = timedelta(seconds=skew)
        self.usual_skew = self.clock.skew
        self.killed = False
        self.down_for = 60.0
        self.boots = 0
        self.boot()

    def boot(self) -> None:
        """Restart the process, with empty caches and a new name as claim holder."""
        self.boots += 1
        self.killed = False
        self.load_config()
        sim, self.holder = self.sim, f"{self.name}-{self.boots}"
        self.faults = faults = SimulatedFaults(sim, self, self.boots)
        view = VaultView(sim, self, faults)
        self.context = Context(
            clock=self.clock,
            issuer=SimulatedIssuer(sim, faults),
            secrets=SimulatedSecrets(view, faults),
            ledgers=SimulatedLedgers(cast("FakeVault", view), faults),
            audit=FakeAudit(sim.trail, faults, self.holder),
            identity=ProcessIdentity("sim", INSTALLATION, self.holder, None, sim.adopted_until),
            settings=PlannerSettings(
                sim.scenario.claim_timeout,
                timedelta(days=7),
                3,
                timedelta(seconds=sim.scenario.resync),
            ),
            rate_limiter=RateLimiter(self.clock, 60),
            new_id=sim.new_id,
            refresh_target=self.current,
            fleet=Fleet.for_targets(self.targets),
        )
        if sim.scenario.hooks:
            self.context = sim.delivery.connect(self.context, faults, self.has_target)

    def has_target(self, name: str) -> bool:
        """Return whether the loaded configuration has a target."""
        return any(target.name == name for target in self.targets)

    def load_config(self) -> None:
        """Load the current configuration."""
        self.loaded_targets = self.sim.targets
        self.targets = tuple(
            self.sim.vault_changes.as_configured(target)
            for target in self.loaded_targets
            if self.file is None or target.name in self.file
        )

    def current(self, target: Target) -> Target:
        """Read a target's current access state, as rotator reads a customer list from Vault."""

        def fetch() -> Target:
            checker, name = self.sim.checker, target.name
            checker.settings_read_at[self.holder, name] = self.sim.scheduler.now()
            return replace(target, access=checker.all_targets[name].access)

        return self.faults.call("vault", "members", fetch, is_write=False)


class Replica(Process):
    """A model of the daemon's loop: periodic resyncs and polls, and a timer for each target."""

    def __init__(self, sim: Simulation, number: int, skew: float) -> None:
        names = [target.name for target in sim.scenario.targets]
        file = frozenset(names[index] for index in sim.scenario.files[number])
        super().__init__(sim, f"replica{number}", skew, file)
        self.token = 0
        self.idle = False
        self.reload_at = 0.0
        self.wakes: dict[str, datetime | None] = {}
        self.failures: dict[str, FailureRecord] = {}
        self.snapshots: dict[str, Snapshot] = {}
        self.greenlet = sim.scheduler.spawn(self.main)

    def main(self) -> None:
        """Run the loop forever, and restart it after each crash."""
        while True:
            try:
                self._run_loop()
            except ProcessDeath:
                self.sim.log(self.name, "died")
                self.killed = True
                self.sleep(self.down_for)
                self.boot()

    def sleep(self, seconds: float) -> None:
        """Sleep until the time has passed or `wake` is called."""
        self.token += 1
        token = self.token
        self.idle = True
        self.sim.scheduler.schedule(seconds, lambda: self.wake(token))
        self.sim.scheduler.suspend()
        self.idle = False

    def wake(self, token: int | None = None) -> None:
        """Resume the replica if it is sleeping. A `token` identifies one particular sleep."""
        if self.idle and token in (None, self.token):
            self.greenlet.switch()

    def wake_soon(self) -> None:
        """Wake the replica as soon as the running process yields."""
        self.sim.scheduler.schedule(0.0, self.wake)

    def _run_loop(self) -> None:
        """Run the daemon's loop until the process crashes."""
        self.wakes.clear()
        self.failures.clear()
        self.snapshots.clear()
        self.secrets = SecretChangeDetector()
        self.resync_at = self.clock.monotonic()
        self.poll_at = self.clock.monotonic() + POLL_SECONDS
        while True:
            if self.killed:
                raise ProcessDeath
            self._reload()
            if self.clock.monotonic() >= self.resync_at:
                self._resync()
            for target in self.targets:
                wake = self.wakes.get(target.name)
                if wake is not None and wake <= self.clock.now():
                    failure = self.failures.get(target.name)
                    self._record_report(reconcile(self.context, target, previous_failure=failure))
            self._poll()
            wakes = [wake_at for wake_at in self.wakes.values() if wake_at is not None]
            sleep_seconds = self.resync_at - self.clock.monotonic()
            if wakes:
                sleep_seconds = min(sleep_seconds, (min(wakes) - self.clock.now()).total_seconds())
            if self.context.rate_limiter.blocked_reason() is not None:
                self.poll_at = min(self.poll_at, self.clock.monotonic() + 60.0)
            if self.loaded_targets is not self.sim.targets:
                sleep_seconds = min(sleep_seconds, self.reload_at - self.clock.monotonic())
            self.sleep(max(min(sleep_seconds, self.poll_at - self.clock.monotonic()), 0.05))

    def _reload(self) -> None:
        """Load a changed configuration once its delay has passed, and schedule a resync."""
        if self.loaded_targets is self.sim.targets or self.clock.monotonic() < self.reload_at:
            return
        before = {target.name for target in self.targets}
        self.load_config()
        for name in before - {target.name for target in self.targets}:
            self.wakes.pop(name, None)
            self.failures.pop(name, None)
            self.snapshots.pop(name, None)
        self.context.fleet.configure(self.targets)
        self.resync_at = self.clock.monotonic()

    def reload(self, seconds: float) -> None:
        """Make the replica load the changed configuration after a delay."""
        self.reload_at = self.clock.monotonic() + seconds
        self.sim.scheduler.schedule(seconds + 0.001, self.wake)

    def _resync(self) -> None:
        with contextlib.suppress(ServiceError, AuditUnavailableError):
            close_interrupted_intents(self.context, self.targets)
        outcome = resync(self.context, self.targets, previous_failures=self.failures)
        interval = self.sim.scenario.resync if outcome.listing_error is None else 30.0
        self.resync_at = self.clock.monotonic() + interval
        for report in outcome.reports:
            self._record_report(report)
        self._apply_rule(outcome.account, is_resync=True)

    def _apply_rule(self, listing: AccountListing | None, *, is_resync: bool) -> None:
        if self.sim.unmanaged is not None and listing is not None:
            self.sim.unmanaged.apply_rule(self, listing, is_resync=is_resync)

    def _record_report(self, report: ReconcileReport) -> None:
        """Store a reconcile's failure, snapshot and wake time. An internal error fails the run."""
        self.sim.reconciles[report.target.name] += 1
        self.failures.pop(report.target.name, None)
        if report.failure is not None:
            self.failures[report.target.name] = report.failure
        wake = report.wake_at
        if wake is not None and wake <= report.finished_at:
            wake = report.finished_at + timedelta(seconds=HEARTBEAT)
        if any(target.name == report.target.name for target in self.targets):
            self.snapshots.pop(report.target.name, None)
            if report.snapshot is not None:
                self.snapshots[report.target.name] = report.snapshot
            self.wakes[report.target.name] = wake  # only the resync visits removed targets
        if report.failure is not None and report.failure.reason is Reason.DEFECT:
            raise BrokenInvariantError(
                f"a plan would violate an invariant: {report.failure.detail}"
            )

    def _poll(self) -> None:
        """If a poll is due, poll the keys and secrets, and reconcile the targets that changed."""
        now = self.clock.monotonic()
        if now < self.poll_at:
            return
        blocked_reason = self.context.rate_limiter.blocked_reason()
        self.poll_at = now + (60.0 if blocked_reason is not None else POLL_SECONDS)
        try:
            snapshots = tuple(self.snapshots.values())
            listing, changed_keys = poll_key_listing(self.context, snapshots)
            update_usage(self.context, snapshots, listing)
        except UnauthorizedError as error:
            self.context.rate_limiter.block_writes(str(error))
            return
        except ServiceError:
            return
        if blocked_reason is not None:
            self.context.rate_limiter.unblock_writes()
            self.resync_at = now
            return
        changed = {*changed_keys, *self._changed_secrets()}
        for target in self.targets:
            if target.name in changed:
                observation = observe_with_listing(self.context, target, None, listing)
                failure = self.failures.get(target.name)
                self._record_report(
                    reconcile(
                        self.context, target, observation=observation, previous_failure=failure
                    )
                )
        self._apply_rule(listing, is_resync=False)

    def _changed_secrets(self) -> Iterator[str]:
        """Yield the names of targets whose secrets or files were written by another client."""
        for snapshot in tuple(self.snapshots.values()):
            if snapshot.target.files and have_files_changed(self.context, snapshot):
                yield snapshot.target.name
            with contextlib.suppress(ServiceError):
                yield from self.secrets.find_changed_targets(
                    self.context, snapshot.target.secret.path, [snapshot]
                )

    def reconcile_all_soon(self) -> None:
        """Reconcile every target at the next heartbeat, as the daemon does after a clock change."""
        for name in self.wakes:
            self.wakes[name] = self.clock.now()
        self.sim.scheduler.schedule(HEARTBEAT, self.wake)


class Simulation:
    """The true state of the services, the processes, and the scenario's pending injections.

    Attributes:
        targets: the currently configured targets.
        hits: how often each fault was injected at each step.
        conditions: how often each degradation, operator action or clock change had an effect.
        counts: how often each call and step occurred. "" counts all calls.
        injected: the number of injections that were triggered.
        reconciles: the number of reconciles, by target.
        max_reconciles: the most reconciles that any target needed to converge.
        degradations: the active service degradations, each with its end.
        history: the log of the run, as (elapsed seconds, actor, event, detail).
        unmanaged: the keys that the rule applies to, or None if the scenario has no rule.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.rng = random.Random(f"{scenario.seed}/schedule")
        self.scheduler = Scheduler(scenario.start, self.rng)
        now = self.scheduler.now
        self.targets = scenario.targets
        self.account, self.vault, self.trail = SimulatedAccount(now), FakeVault(now), FakeTrail(now)
        if scenario.is_measured:
            self.account.deviations = measured_profile()
        self.checker = SimulationChecker(
            self.account,
            self.vault,
            self.trail,
            claim_timeout=scenario.claim_timeout,
            resync=timedelta(seconds=scenario.resync),
            targets=scenario.targets,
            caches=scenario.caches,
        )
        self.scheduler.late.after_each = self.checker.check
        self.applications = FakeApplications(scenario.hooks)
        self.delivery = DeliveryChecker(self.checker, self.applications)
        self.vault_changes = VaultChanges(self)
        self.counts: Counter[str] = Counter()
        self.calls = 0
        self.hits: Counter[tuple[str, str]] = Counter()
        self.injected = 0
        self.conditions: Counter[str] = Counter()
        self.reconciles: Counter[str] = Counter()
        self.max_reconciles = 0
        self.stalled_until = self.retry_after_until = 0.0
        self.history: list[tuple[float, str, str, str]] = []
        self.degradations: list[tuple[str, datetime]] = []
        self.adopted_until: datetime | None = None
        self._last_id = 0
        self._commands = 0
        self._pending: dict[tuple[str, int], list[Injection]] = {}
        for injection in scenario.injections:
            self._pending.setdefault((injection.call, injection.number), []).append(injection)
        for target in scenario.targets:
            self.vault.put(target.secret.path, {OTHER: "stays"})
        self.account.on_make = self._with_degradations(self.account.on_make)
        with self.checker.operator_action():
            self.checker.console_keys.add(operator_actions.console_key(self).key.hash)
            for target in scenario.targets:
                self._import_key(target)
        self.unmanaged = UnmanagedKeys(self) if scenario.rule is not None else None
        self.replicas = [Replica(self, number, skew) for number, skew in enumerate(scenario.skews)]

    def _import_key(self, target: Target) -> None:
        """Give a target with `files` its application's existing key, as `rotator add` does."""
        if not target.files:
            return
        minted = operator_actions.console_key(self)
        self.vault.put(target.secret.path, {OTHER: "stays", FIELD: minted.secret.reveal()})
        self.applications.pushed[target.name] = minted.key.hash
        for path in target.files:
            self.applications.write(path, format_file(minted.secret.reveal()))

    def adopt_all(self) -> None:
        """Simulate an operator who adopts all existing keys, including untracked ones."""
        self.adopted_until = self.scheduler.now()
        for replica in self.replicas:
            identity = replace(replica.context.identity, adopted_until=self.adopted_until)
            replica.context = replace(replica.context, identity=identity)

    def new_id(self) -> str:
        """Return a unique ID of 16 hex digits."""
        self._last_id += 1
        return f"{self._last_id:016x}"

    def latency(self) -> float:
        """Return a random one-way latency in seconds: usually below 0.1, occasionally up to 3."""
        drawn = self.rng.random()
        return drawn * 0.1 if drawn < 0.95 else (drawn - 0.95) * 60

    def log(self, actor: str, event: str, detail: str = "") -> None:
        """Append an entry to the history."""
        self.history.append((self.scheduler.elapsed, actor, event, detail))

    def rotations(self) -> int:
        """Return the number of published keys, not counting each target's first key."""
        published = self.trail.events("secret.publish")
        published_targets = [event.target for event in published if event.result is Result.DONE]
        return len(published_targets) - len(set(published_targets))

    def digest(self) -> str:
        """Return a hash of the history, which is equal only for identical runs."""
        text = "\n".join(map(repr, self.history))
        return hashlib.sha256(text.encode()).hexdigest()

    # Fault injection.

    def before_call(self, faults: SimulatedFaults, label: str) -> str | None:
        """Count a call and trigger the injections that are due. Return the call's fault or None."""
        self.calls += 1
        step = self._step(faults, label)
        due: list[Injection] = []
        for counter in (step,) if faults.is_in_rule else dict.fromkeys((label, step, "")):
            self.counts[counter] += 1
            if (counter, self.counts[counter]) in self._pending:
                due += self._pending.pop((counter, self.counts[counter]))
        fault = None
        for injection in due:
            self.injected += 1
            if injection.category == "fault":
                fault = injection.name
                self._configure_fault(faults, injection)
                self.hits[step, fault] += 1
            else:
                self.inject_condition(injection)
        self.log(faults.process.holder, label, fault or "")
        return fault

    def _configure_fault(self, faults: SimulatedFaults, injection: Injection) -> None:
        """Configure the delay, stall or downtime of a single-call fault."""
        duration = timedelta(seconds=injection.seconds)
        faults.late_by = faults.slow_by = duration
        faults.very_late_by = duration + self.scenario.claim_timeout
        faults.process.down_for = injection.seconds
        if injection.name in (Kind.SLOW, Kind.SLOW_AFTER):
            self.stalled_until = max(self.stalled_until, self.scheduler.elapsed + injection.seconds)

    def _step(self, faults: SimulatedFaults, label: str) -> str:
        """Return a call's row in the coverage table. Vault writes are named after their intent."""
        if faults.is_in_rule:
            return f"{label} (rule)"
        if label not in ("vault.write", "vault.write_ledger"):
            return label
        last = self.trail.last_event_by_writer.get(faults.process.holder)
        if last is None or last.phase is not Phase.INTENT:
            return label
        detail = last.name if label == "vault.write" else getattr(last, "change", "")
        if last.op.endswith("/delivery"):  # the change is the name of the target's delivery record
            detail = "delivery"
        return f"{label} ({detail})"

    def inject_condition(self, injection: Injection) -> None:
        """Start a service degradation, change a clock, or perform an operator action."""
        self.log("world", str(injection))
        if injection.category == "weather":
            until = self.scheduler.now() + timedelta(seconds=injection.seconds)
            self.degradations.append((injection.name, until))
            return
        if injection.category == "clock":
            self._set_clock(self.replicas[injection.replica], injection)
        elif not operator_actions.perform(self, injection):
            return
        self.conditions[injection.name] += 1

    def _set_clock(self, replica: Replica, injection: Injection) -> None:
        replica.clock.skew += timedelta(seconds=injection.seconds)
        if injection.name == "restart":
            replica.killed, replica.down_for = True, 60.0
            replica.wake_soon()
        else:
            replica.reconcile_all_soon()

    def count_affected_call(self, name: str) -> None:
        """Count a call that a service degradation affected."""
        self.conditions[name] += 1

    def cause_write_conflict(self, process: Process) -> None:
        """Cause a check-and-set conflict by rewriting the document that a process will write."""
        last = self.trail.last_event_by_writer.get(process.holder)
        target = self.checker.all_targets.get((last.target if last is not None else None) or "")
        if last is None or target is None:
            return
        if last.name == "ledger.change":
            operator_actions.rewrite_ledger(self, target)
        else:
            operator_actions.rewrite_secret(self, target)

    def configure(self, targets: tuple[Target, ...]) -> None:
        """Change the configuration. Each replica loads it after a random delay."""
        self.targets = targets
        for replica in self.replicas:
            replica.reload(self.rng.choice(RELOAD_DELAYS))

    def expect_no_working_key(self, name: str) -> None:
        """Schedule a check that no key of a target works after a period without faults."""
        target, injected_before, was_quiet = (
            self.checker.all_targets[name],
            self.injected,
            self._is_quiet(),
        )

        def check() -> None:
            if self.checker.all_targets[name] is not target or target.access is AccessState.ACTIVE:
                return
            quiet = was_quiet and self.injected == injected_before and self._is_quiet()
            if quiet and target in self.targets:
                self.checker.check_no_working_key(name)
            else:
                self.expect_no_working_key(name)

        self.scheduler.schedule(QUIET_SECONDS, check)

    def _is_quiet(self) -> bool:
        """Return whether all replicas are up, and no fault or degradation is still in effect."""
        down = any(replica.killed for replica in self.replicas)
        waits = max(self.stalled_until, self.retry_after_until) > self.scheduler.elapsed
        late = self.scheduler.late.effects or waits
        return not (down or late or self.active_degradations())

    def active_degradations(self) -> list[tuple[str, datetime]]:
        """Return the active service degradations."""
        now = self.scheduler.now()
        self.degradations = [entry for entry in self.degradations if entry[1] > now]
        return self.degradations

    def is_degraded(self, name: str) -> bool:
        """Return whether a service degradation is active."""
        return any(active == name for active, _ in self.active_degradations())

    def _with_degradations(self, check: Callable[..., None]) -> Callable[..., None]:
        """Wrap the create callback so that degradations can make new keys be rejected."""

        def on_create(new: object) -> None:
            check(new)
            lag = None
            for name, seconds in (("new_keys_lag", 40.0), ("new_keys_refused", 1e9)):
                if self.is_degraded(name):
                    self.count_affected_call(name)
                    lag = seconds
            if lag is not None:
                plaintext = f"sk-or-v1-{self.account.minted + 1:064x}"
                key_hash = hashlib.sha256(plaintext.encode()).hexdigest()
                self.account.rejected_keys.add(key_hash)
                self.scheduler.schedule(lag, lambda: self.account.rejected_keys.discard(key_hash))

        return on_create

    def last_read(self, holder: str) -> datetime | None:
        """Return when a process last read the secret of the target in its latest audit event."""
        intent = self.trail.last_event_by_writer.get(holder)
        target = self.checker.all_targets.get(intent.target or "") if intent is not None else None
        return (
            self.checker.secret_read_at.get((holder, target.secret.path))
            if target is not None
            else None
        )

    # Commands.

    def command(
        self,
        target: Target,
        work: Callable[[Operation], object],
        file: frozenset[str] | None = None,
    ) -> Process:
        """Run an operator's command in a new process, concurrently with the replicas.

        `file` names the targets in the command's configuration, if it does not have all.
        """
        self._commands += 1
        process = Process(self, f"operator{self._commands}", file=file)
        target = self.vault_changes.as_configured(target)

        def run() -> None:
            command = Operation.start(
                process.context, target, operator="somebody", timeout=COMMAND_TIMEOUT_SECONDS
            )
            try:
                with contextlib.suppress(RotatorError, ServiceError):
                    work(command)
            except ProcessDeath:
                self.log(process.name, "died")

        self.scheduler.schedule(0.0, self.scheduler.spawn(run))
        return process

    def rotate(self, target: Target, *, compromised: bool = False, foreign: bool = False) -> None:
        """Run the rotate command for one target."""
        request = OperatorRequest(compromised=compromised, overwrite_foreign=foreign)
        self.checker.rotation_requests[target.name] += 1
        start = self._start_emergency if compromised else self.command
        process = start(target, lambda command: rotate_key(command, request))
        if compromised:
            self.checker.emergencies[process.holder] = frozenset(self.checker.keys_of(target.name))

    def stop_leak(self, target: Target, key: str) -> None:
        """Run the leak response for one key."""
        self.checker.rotation_requests[target.name] += 1
        self.checker.record_leak(target.name)
        process = self._start_emergency(target, lambda command: stop_leak(command, key))
        self.checker.emergencies[process.holder] = frozenset({key})

    def _start_emergency(self, target: Target, work: Callable[[Operation], Outcome]) -> Process:
        """Run an emergency's command, which delivers the new keys at its end."""
        return self.command(
            target, lambda command: deliveries.deliver_after_emergency(self, command, work(command))
        )

    # The run.

    def run(self) -> None:
        """Run the scenario with its faults, and then without faults until it converges.

        Raises:
            BrokenInvariantError: an invariant is violated.
        """
        for replica in self.replicas:
            self.scheduler.schedule(self.rng.random() * 20, replica.greenlet)
        self.scheduler.run(self.scenario.duration)
        self._stop_injecting()
        self._converge()
        self.checker.check_no_plaintext()

    def _stop_injecting(self) -> None:
        """Stop injecting faults, restore removed targets and undo the clock changes."""
        self.log("world", "fault injection ends")
        self._pending.clear()
        self.vault_changes.stop_writer()
        self.degradations.clear()
        self.account.rejected_keys.clear()
        self.applications.unreadable.clear()
        self.applications.on_restart = lambda _: None
        if len(self.targets) < len(self.scenario.targets):
            self.configure(tuple(self.checker.all_targets.values()))
        for replica in self.replicas:
            replica.clock.skew = replica.usual_skew
            replica.reconcile_all_soon()
        self.checker.check()

    def _why_not_delivered(self, name: str) -> str | None:
        is_active = self.checker.all_targets[name].access is AccessState.ACTIVE
        return self.delivery.why_not_delivered(name) if is_active and self.scenario.hooks else None

    def _converge(self) -> None:
        """Run until every target has converged, with an operator stepping in every six hours."""
        stopped = self.scheduler.now()
        serving = set(self.checker.serving.values())
        leftover = frozenset(
            key.hash
            for key in self.account.keys.values()
            if parse_marker(key.name) is not None and key.hash not in serving
        )
        before = self.reconciles.copy()
        pending: dict[str, str | None] = {}
        open_intents: list[UnsettledIntent] = []
        for hour in range(MAX_CONVERGENCE_HOURS):
            self.scheduler.run(3600.0)
            pending = {
                name: self.checker.why_not_converged(name, stopped, leftover)
                or self._why_not_delivered(name)
                for name in self.checker.all_targets
            }
            if self.unmanaged is not None:
                pending["unmanaged keys"] = self.unmanaged.checker.why_not_converged()
            self.max_reconciles = max((self.reconciles - before).values(), default=0)
            in_flight = self.scheduler.late.effects or self.stalled_until > self.scheduler.elapsed
            open_intents = self.checker.open_intents()
            if not any(pending.values()) and not in_flight and not open_intents:
                return
            if hour >= 2 and hour % 6 == 2:
                operator_actions.resolve_findings(self)
                before = self.reconciles.copy()  # polls of blocked keys until now do not count
            elif self.max_reconciles > MAX_RECONCILES:
                break
        raise BrokenInvariantError(f"the run does not converge: {pending} {open_intents}")
