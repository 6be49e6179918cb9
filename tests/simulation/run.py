"""One seeded life: replicas of the real program over the fakes, and all that goes wrong.

`Simulation` holds the truth and lets troubles come; a `Replica` is the daemon's loop, a
`Process` also one command of an operator. After a time nothing new goes wrong, and all
must come to rest.
"""

from __future__ import annotations

import contextlib
import hashlib
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime, timedelta
from typing import cast

from rotator.core.keys.marker import parse_marker
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import PlannerSettings, ProcessIdentity, Snapshot
from rotator.core.reasons import Reason
from rotator.core.scheduling.schedule import BACKOFF_CAP
from rotator.core.target import AccessState, Target
from rotator.engine.context import Context
from rotator.engine.fleet import Fleet
from rotator.engine.observation.key_watch import observe_with_listing, poll_key_listing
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
from tests.simulation import operator_actions
from tests.simulation.invariants import COMMAND_TRIES, OTHER, Judge
from tests.simulation.ports import (
    SimulatedAccount,
    SimulatedFaults,
    SimulatedIssuer,
    SimulatedSecrets,
    View,
)
from tests.simulation.scenario import Scenario, Trouble
from tests.simulation.scheduler import Hub, SkewedClock
from tests.support.fakes.audit import FakeAudit, FakeTrail
from tests.support.fakes.faults import Kind, ProcessDeath
from tests.support.fakes.vault import FakeLedgers, FakeVault
from tests.unit.engine.invariants import BrokenPromiseError

INSTALLATION = "00112233445566aa"
HEARTBEAT = 15.0
MOST_HOURS = 96
MOST_PASSES = 600
"""How many reconciliations one target may need, beside those of its resyncs, to come to rest."""

WATCH = 1800.0
"""Seconds between two listings of the account's keys. In truth there are more of them."""

CALM = BACKOFF_CAP.total_seconds() + 900.0
"""Seconds without any trouble after which no key of a suspended or ended target may work."""

RELOADS = (0.0, 0.0, 20.0, 90.0)
"""After how many seconds a replica goes by a changed configuration."""


class Process:
    """One running program, or one command; started anew each time that it dies.

    Attributes:
        file: names of the targets that its configuration has, while they are configured; None for all.
        read: what was configured when it last read that.
    """

    def __init__(
        self, sim: Simulation, name: str, skew: float = 0.0, file: frozenset[str] | None = None
    ) -> None:
        self.sim = sim
        self.name = name
        self.file = file
        self.clock = SkewedClock(sim.hub)
        self.clock.skew = timedelta(seconds=skew)
        self.usual_skew = self.clock.skew
        self.doomed = False
        self.down_for = 60.0
        self.boots = 0
        self.boot()

    def boot(self) -> None:
        """Start anew: it remembers nothing, and claims under a name of its own."""
        self.boots += 1
        self.doomed = False
        self.read_file()
        sim, self.holder = self.sim, f"{self.name}-{self.boots}"
        self.faults = faults = SimulatedFaults(sim, self, self.boots)
        view = View(sim, self, faults)
        self.context = Context(
            clock=self.clock,
            issuer=SimulatedIssuer(sim, faults),
            secrets=SimulatedSecrets(view, faults),
            ledgers=FakeLedgers(cast("FakeVault", view), faults),
            audit=FakeAudit(sim.trail, faults, self.holder),
            identity=ProcessIdentity("sim", INSTALLATION, self.holder, None, sim.adopted_until),
            settings=PlannerSettings(
                sim.scenario.claim_timeout,
                timedelta(days=7),
                3,
                timedelta(seconds=sim.scenario.resync),
            ),
            rate_limiter=RateLimiter(self.clock, 60),
            new_id=sim.draw,
            refresh_target=self.current,
            fleet=Fleet.for_targets(self.targets),
        )

    def read_file(self) -> None:
        """Go by what is configured now."""
        self.read = self.sim.targets
        self.targets = tuple(
            each for each in self.read if self.file is None or each.name in self.file
        )

    def current(self, target: Target) -> Target:
        """Ask Vault whether a target's keys may work now, as it is asked about a customer."""

        def seen() -> Target:
            judge, name = self.sim.judge, target.name
            judge.asked_settings[self.holder, name] = self.sim.hub.now()
            return replace(target, access=judge.named[name].access)

        return self.faults.call("vault", "members", seen, acts=False)


class Replica(Process):
    """The daemon's loop: a resync from time to time, and each target when it wants to wake."""

    def __init__(self, sim: Simulation, number: int, skew: float) -> None:
        names = [each.name for each in sim.scenario.targets]
        file = frozenset(names[each] for each in sim.scenario.files[number])
        super().__init__(sim, f"replica{number}", skew, file)
        self.token = 0
        self.idle = False
        self.reload_at = 0.0
        self.wakes: dict[str, datetime | None] = {}
        self.failures: dict[str, FailureRecord] = {}
        self.snapshots: dict[str, Snapshot] = {}
        self.greenlet = sim.hub.process(self.main)

    def main(self) -> None:
        """Live, die, and start again, for ever."""
        while True:
            try:
                self._live()
            except ProcessDeath:
                self.sim.note(self.name, "died")
                self.doomed = True
                self.sleep(self.down_for)
                self.boot()

    def sleep(self, seconds: float) -> None:
        """Sleep until the time is over or `wake` is called."""
        self.token += 1
        token = self.token
        self.idle = True
        self.sim.hub.at(seconds, lambda: self.wake(token))
        self.sim.hub.leave()
        self.idle = False

    def wake(self, token: int | None = None) -> None:
        """Wake up, if it still sleeps the sleep that was meant."""
        if self.idle and token in (None, self.token):
            self.greenlet.switch()

    def wake_soon(self) -> None:
        """Wake up as soon as the running process lets others go on."""
        self.sim.hub.at(0.0, self.wake)

    def _live(self) -> None:
        self.wakes.clear()
        self.failures.clear()
        self.snapshots.clear()
        self.secrets = SecretChangeDetector()
        self.resync_at = self.clock.monotonic()
        self.list_at = self.clock.monotonic() + WATCH
        while True:
            if self.doomed:
                raise ProcessDeath
            self._reload()
            if self.clock.monotonic() >= self.resync_at:
                self._resync()
            for target in self.targets:
                wake = self.wakes.get(target.name)
                if wake is not None and wake <= self.clock.now():
                    earlier = self.failures.get(target.name)
                    self._noted(reconcile(self.context, target, previous_failure=earlier))
            self._watch()
            wakes = [each for each in self.wakes.values() if each is not None]
            left = self.resync_at - self.clock.monotonic()
            if wakes:
                left = min(left, (min(wakes) - self.clock.now()).total_seconds())
            if self.context.rate_limiter.blocked_reason() is not None:
                self.list_at = min(self.list_at, self.clock.monotonic() + 60.0)
            if self.read is not self.sim.targets:
                left = min(left, self.reload_at - self.clock.monotonic())
            self.sleep(max(min(left, self.list_at - self.clock.monotonic()), 0.05))

    def _reload(self) -> None:
        """Go by a changed configuration, which calls for a resync."""
        if self.read is self.sim.targets or self.clock.monotonic() < self.reload_at:
            return
        before = {each.name for each in self.targets}
        self.read_file()
        for name in before - {each.name for each in self.targets}:
            self.wakes.pop(name, None)
            self.failures.pop(name, None)
            self.snapshots.pop(name, None)
        self.context.fleet.configure(self.targets)
        self.resync_at = self.clock.monotonic()

    def reload(self, seconds: float) -> None:
        """Let the replica know of a changed configuration after some seconds."""
        self.reload_at = self.clock.monotonic() + seconds
        self.sim.hub.at(seconds + 0.001, self.wake)

    def _resync(self) -> None:
        with contextlib.suppress(ServiceError, AuditUnavailableError):
            close_interrupted_intents(self.context, self.targets)
        outcome = resync(self.context, self.targets, previous_failures=self.failures)
        again = self.sim.scenario.resync if outcome.listing_error is None else 30.0
        self.resync_at = self.clock.monotonic() + again
        for report in outcome.reports:
            self._noted(report)

    def _noted(self, report: ReconcileReport) -> None:
        self.sim.passes[report.target.name] += 1
        self.failures.pop(report.target.name, None)
        if report.failure is not None:
            self.failures[report.target.name] = report.failure
        wake = report.wake_at
        if wake is not None and wake <= report.finished_at:
            wake = report.finished_at + timedelta(seconds=HEARTBEAT)
        if any(each.name == report.target.name for each in self.targets):
            self.snapshots.pop(report.target.name, None)
            if report.snapshot is not None:
                self.snapshots[report.target.name] = report.snapshot
            self.wakes[report.target.name] = wake  # one that was let go is looked at by the resync
        if report.failure is not None and report.failure.reason is Reason.DEFECT:
            raise BrokenPromiseError(f"a plan would break a promise: {report.failure.detail}")

    def _watch(self) -> None:
        """List the account's keys from time to time, and look at each target with news."""
        now = self.clock.monotonic()
        if now < self.list_at:
            return
        refused = self.context.rate_limiter.blocked_reason()
        self.list_at = now + (60.0 if refused is not None else WATCH)
        try:
            seen = tuple(self.snapshots.values())
            account, news = poll_key_listing(self.context, seen)
            update_usage(self.context, seen, account)
        except UnauthorizedError as error:
            self.context.rate_limiter.block_writes(str(error))
            return
        except ServiceError:
            return
        if refused is not None:
            self.context.rate_limiter.unblock_writes()
            self.resync_at = now
            return
        changed = {*news, *self._changed_secrets()}
        for target in self.targets:
            if target.name in changed:
                observation = observe_with_listing(self.context, target, None, account)
                earlier = self.failures.get(target.name)
                self._noted(
                    reconcile(
                        self.context, target, observation=observation, previous_failure=earlier
                    )
                )

    def _changed_secrets(self) -> Iterator[str]:
        """Yield the targets in whose secrets somebody else wrote."""
        for snapshot in tuple(self.snapshots.values()):
            with contextlib.suppress(ServiceError):
                yield from self.secrets.find_changed_targets(
                    self.context, snapshot.target.secret.path, [snapshot]
                )

    def look_again(self) -> None:
        """After a step of its clock, look at every target at the next heartbeat."""
        for name in self.wakes:
            self.wakes[name] = self.clock.now()
        self.sim.hub.at(HEARTBEAT, self.wake)


class Simulation:
    """The truth, the processes, and the troubles that come.

    Attributes:
        targets: what is configured now.
        hits: by step and fault, how often that came to pass.
        conditions: by name, how often a condition was felt, or a person or clock did something.
        counts: by call and step, how often it was made.
        passes: by target, how many reconciliations were made.
        most_passes: how many one target needed to come to rest.
        history: what happened, each with its time and process.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.rng = random.Random(f"{scenario.seed}/schedule")
        self.hub = Hub(scenario.start, self.rng)
        now = self.hub.now
        self.targets = scenario.targets
        self.account, self.vault, self.trail = SimulatedAccount(now), FakeVault(now), FakeTrail(now)
        self.judge = Judge(
            self.account,
            self.vault,
            self.trail,
            claim_timeout=scenario.claim_timeout,
            resync=timedelta(seconds=scenario.resync),
            targets=scenario.targets,
            caches=scenario.caches,
        )
        self.hub.late.after_each = self.judge.check
        self.counts: Counter[str] = Counter()
        self.calls = 0
        self.hits: Counter[tuple[str, str]] = Counter()
        self.struck = 0
        self.conditions: Counter[str] = Counter()
        self.passes: Counter[str] = Counter()
        self.most_passes = 0
        self.paused_until = self.told_to_wait_until = 0.0
        self.history: list[tuple[float, str, str, str]] = []
        self.weather: list[tuple[str, datetime]] = []
        self.adopted_until: datetime | None = None
        self._drawn = 0
        self._commands = 0
        self._moments: dict[tuple[str, int], list[Trouble]] = {}
        for each in scenario.troubles:
            self._moments.setdefault((each.call, each.number), []).append(each)
        for target in scenario.targets:
            self.vault.put(target.secret.path, {OTHER: "stays"})
        self.account.on_make = self._made(self.account.on_make)
        with self.judge.hand():
            self.judge.strangers.add(operator_actions.console_key(self).key.hash)
        self.replicas = [Replica(self, n, skew) for n, skew in enumerate(scenario.skews)]

    def adopt_all(self) -> None:
        """Let a person say that all keys are ours, whatever the ledgers know."""
        self.adopted_until = self.hub.now()
        for each in self.replicas:
            identity = replace(each.context.identity, adopted_until=self.adopted_until)
            each.context = replace(each.context, identity=identity)

    def draw(self) -> str:
        """Return 16 hex digits that no process drew before."""
        self._drawn += 1
        return f"{self._drawn:016x}"

    def latency(self) -> float:
        """Return for how many seconds half of a call is under way."""
        drawn = self.rng.random()
        return drawn * 0.1 if drawn < 0.95 else (drawn - 0.95) * 60

    def note(self, who: str, what: str, more: str = "") -> None:
        """Write a line of history."""
        self.history.append((self.hub.elapsed, who, what, more))

    def rotations(self) -> int:
        """Return how many keys were published after the first of each target."""
        published = self.trail.events("secret.publish")
        done = [each.target for each in published if each.result is Result.DONE]
        return len(done) - len(set(done))

    def digest(self) -> str:
        """Return one value that two runs share only where they were the same."""
        text = "\n".join(map(repr, self.history))
        return hashlib.sha256(text.encode()).hexdigest()

    # Troubles.

    def comes_to(self, faults: SimulatedFaults, label: str) -> str | None:
        """Count a call, let happen what happens before it, and return its fault."""
        self.calls += 1
        step = self._step(faults, label)
        found: list[Trouble] = []
        for each in dict.fromkeys((label, step, "")):
            self.counts[each] += 1
            if (each, self.counts[each]) in self._moments:
                found += self._moments.pop((each, self.counts[each]))
        fault = None
        for trouble in found:
            self.struck += 1
            if trouble.sort == "fault":
                fault = trouble.what
                self._strike(faults, trouble)
                self.hits[step, fault] += 1
            else:
                self.happens(trouble)
        self.note(faults.process.holder, label, fault or "")
        return fault

    def _strike(self, faults: SimulatedFaults, trouble: Trouble) -> None:
        """Set how late or slow a fault makes its call."""
        span = timedelta(seconds=trouble.seconds)
        faults.late_by = faults.slow_by = span
        faults.very_late_by = span + self.scenario.claim_timeout
        faults.process.down_for = trouble.seconds
        if trouble.what in (Kind.SLOW, Kind.SLOW_AFTER):
            self.paused_until = max(self.paused_until, self.hub.elapsed + trouble.seconds)

    def _step(self, faults: SimulatedFaults, label: str) -> str:
        """Return the row of the table: writes are told apart by what is written."""
        if label not in ("vault.write", "vault.write_ledger"):
            return label
        last = self.trail.last_by.get(faults.process.holder)
        if last is None or last.phase is not Phase.INTENT:
            return label
        what = last.name if label == "vault.write" else getattr(last, "change", "")
        return f"{label} ({what})"

    def happens(self, trouble: Trouble) -> None:
        """Let a condition begin, a clock step, or a person do something."""
        self.note("world", str(trouble))
        if trouble.sort == "weather":
            until = self.hub.now() + timedelta(seconds=trouble.seconds)
            self.weather.append((trouble.what, until))
            return
        if trouble.sort == "clock":
            self._set_clock(self.replicas[trouble.replica], trouble)
        elif not operator_actions.act(self, trouble):
            return
        self.conditions[trouble.what] += 1

    def _set_clock(self, replica: Replica, trouble: Trouble) -> None:
        replica.clock.skew += timedelta(seconds=trouble.seconds)
        if trouble.what == "restart":
            replica.doomed, replica.down_for = True, 60.0
            replica.wake_soon()
        else:
            replica.look_again()

    def felt(self, what: str) -> None:
        """Count a condition that made a difference to a call."""
        self.conditions[what] += 1

    def stranger_writes(self, process: Process) -> None:
        """Somebody writes what a process is about to write, and changes nothing by it."""
        last = self.trail.last_by.get(process.holder)
        target = self.judge.named.get((last.target if last is not None else None) or "")
        if last is None or target is None:
            return
        if last.name == "ledger.change":
            operator_actions.rewrite_ledger(self, target)
        else:
            operator_actions.rewrite_secret(self, target)

    def configure(self, targets: tuple[Target, ...]) -> None:
        """Change the configuration; each replica goes by it after a while."""
        self.targets = targets
        for replica in self.replicas:
            replica.reload(self.rng.choice(RELOADS))

    def expect_keys_off(self, name: str) -> None:
        """Check that no key of a target works any more, once nothing went wrong for a while."""
        target, troubles, calm = self.judge.named[name], self.struck, self._is_calm()

        def look() -> None:
            if self.judge.named[name] is not target or target.access is AccessState.ACTIVE:
                return
            quiet = calm and self.struck == troubles and self._is_calm()
            if quiet and target in self.targets:
                self.judge.check_off(name)
            else:
                self.expect_keys_off(name)

        self.hub.at(CALM, look)

    def _is_calm(self) -> bool:
        """Tell whether all processes are up, and nothing that went wrong lasts."""
        down = any(each.doomed for each in self.replicas)
        waits = max(self.paused_until, self.told_to_wait_until) > self.hub.elapsed
        late = self.hub.late.effects or waits
        return not (down or late or self.current_weather())

    def current_weather(self) -> list[tuple[str, datetime]]:
        """Return the conditions that last."""
        now = self.hub.now()
        self.weather = [each for each in self.weather if each[1] > now]
        return self.weather

    def is_on(self, what: str) -> bool:
        """Tell whether a condition lasts."""
        return any(each == what for each, _ in self.current_weather())

    def _made(self, judged: Callable[..., None]) -> Callable[..., None]:
        """Under some conditions a new key is not accepted, for a while or ever."""

        def made(new: object) -> None:
            judged(new)
            lag = None
            for what, seconds in (("new_keys_lag", 40.0), ("new_keys_refused", 1e9)):
                if self.is_on(what):
                    self.felt(what)
                    lag = seconds
            if lag is not None:
                plaintext = f"sk-or-v1-{self.account.minted + 1:064x}"
                key_hash = hashlib.sha256(plaintext.encode()).hexdigest()
                self.account.refuses.add(key_hash)
                self.hub.at(lag, lambda: self.account.refuses.discard(key_hash))

        return made

    def last_read(self, holder: str) -> datetime | None:
        """Return when a process last read the secret of the target that it acts on."""
        intent = self.trail.last_by.get(holder)
        target = self.judge.named.get(intent.target or "") if intent is not None else None
        return self.judge.seen.get((holder, target.secret.path)) if target is not None else None

    # Commands.

    def command(self, target: Target, work: Callable[[Operation], object]) -> Process:
        """Let an operator's command run as a process of its own, beside the daemons."""
        self._commands += 1
        process = Process(self, f"operator{self._commands}")

        def run() -> None:
            command = Operation.start(
                process.context, target, operator="somebody", timeout=COMMAND_TRIES
            )
            try:
                with contextlib.suppress(RotatorError, ServiceError):
                    work(command)
            except ProcessDeath:
                self.note(process.name, "died")

        self.hub.at(0.0, self.hub.process(run))
        return process

    def rotate(self, target: Target, *, compromised: bool = False, foreign: bool = False) -> None:
        """Let an operator rotate one target now."""
        demand = OperatorRequest(compromised=compromised, overwrite_foreign=foreign)
        self.judge.asked[target.name] += 1
        process = self.command(target, lambda command: rotate_key(command, demand))
        if compromised:
            self.judge.emergencies[process.holder] = frozenset(self.judge.keys_of(target.name))

    def stop_leak(self, target: Target, key: str) -> None:
        """Let an operator stop one key that leaked."""
        self.judge.asked[target.name] += 1
        self.judge.compromised(target.name)
        process = self.command(target, lambda command: stop_leak(command, key))
        self.judge.emergencies[process.holder] = frozenset({key})

    # The life.

    def live(self) -> None:
        """Live with everything that goes wrong, then without, until all is at rest.

        Raises:
            BrokenPromiseError: a promise was broken.
        """
        for replica in self.replicas:
            self.hub.at(self.rng.random() * 20, replica.greenlet)
        self.hub.run(self.scenario.lasts)
        self._calm_down()
        self._come_to_rest()
        self.judge.check_no_plaintext()

    def _calm_down(self) -> None:
        """Nothing new goes wrong any more, and every target is configured."""
        self.note("world", "troubles end")
        self._moments.clear()
        self.weather.clear()
        self.account.refuses.clear()
        if len(self.targets) < len(self.scenario.targets):
            self.configure(tuple(self.judge.named.values()))
        for replica in self.replicas:
            replica.clock.skew = replica.usual_skew
            replica.look_again()
        self.judge.check()

    def _come_to_rest(self) -> None:
        stopped = self.hub.now()
        serving = set(self.judge.serving.values())
        leftover = frozenset(
            key.hash
            for key in self.account.keys.values()
            if parse_marker(key.name) is not None and key.hash not in serving
        )
        before = self.passes.copy()
        waits: dict[str, str | None] = {}
        open_intents: list[UnsettledIntent] = []
        for hour in range(MOST_HOURS):
            self.hub.run(3600.0)
            waits = {
                name: self.judge.unsettled(name, stopped, leftover) for name in self.judge.named
            }
            self.most_passes = max((self.passes - before).values(), default=0)
            under_way = self.hub.late.effects or self.paused_until > self.hub.elapsed
            open_intents = self.judge.open_intents()
            if not any(waits.values()) and not under_way and not open_intents:
                return
            if hour >= 2 and hour % 6 == 2:
                operator_actions.help_out(self)
                before = self.passes.copy()  # until then, it may look at keys that stay blocked
            elif self.most_passes > MOST_PASSES:
                break
        raise BrokenPromiseError(f"it does not come to rest: {waits} {open_intents}")
