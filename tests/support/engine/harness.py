"""The engine's test harness: fake services, an invariant checker and processes that can crash.

`EngineHarness` holds the true state of the services, and checks the invariants against it before and after
every port call. It runs one main process. Further processes can run while the main process is
stalled in a slow call.
"""

import contextlib
import itertools
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from rotator.core.ledger.model import FailureRecord, Ledger
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import PlannerSettings, ProcessIdentity
from rotator.core.target import DrainPolicy, KeySettings, RotationPolicy, SecretRef, Target
from rotator.engine.context import Context
from rotator.engine.fleet import Fleet
from rotator.engine.operations.operation import Operation
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.engine.resync import ResyncReport, close_interrupted_intents, resync
from rotator.errors import AuditUnavailableError, ServiceError
from tests.support.engine.invariants import FIELD, BrokenInvariantError, InvariantChecker
from tests.support.fakes.audit import FakeAudit, FakeTrail
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.faults import DelayedEffects, Faults, ProcessDeath
from tests.support.fakes.issuer import FakeAccount, FakeIssuer
from tests.support.fakes.vault import FakeLedgers, FakeSecrets, FakeVault

INSTALLATION = "00112233445566aa"
PATH = "secret/app"
CLAIM_TIMEOUT = timedelta(minutes=5)

_RESYNC_INTERVAL = timedelta(hours=1)
_MAX_RECONCILES = 3000

POLICY = RotationPolicy(
    every=timedelta(hours=12),
    grace=timedelta(hours=1),
    drain=DrainPolicy(quiet_for=timedelta(minutes=10), deadline=timedelta(hours=4)),
    quarantine=timedelta(hours=2),
)


def target(
    name: str = "app",
    *,
    path: str = PATH,
    policy: RotationPolicy = POLICY,
    key: KeySettings | None = None,
) -> Target:
    """Return a target, by default with short waiting periods and a limit of $50/day."""
    key = key or KeySettings(limit=50.0, limit_reset="daily")
    return Target(name, SecretRef(path, FIELD), policy, key)


def operation(context: Context, target: Target, timeout: float = 600.0) -> Operation:
    """Start an operation that an operator requests for a target."""
    return Operation.start(context, target, operator="me@here", timeout=timeout)


class Process:
    """A simulated rotator process, which restarts after each crash.

    All of its ports share one `Faults`, which is kept across restarts.
    """

    def __init__(self, harness: EngineHarness, name: str) -> None:
        self.harness = harness
        self.name = name
        self.faults = Faults(harness.clock.now, harness.clock.sleep, late=harness.late)
        self.faults.before_each = lambda service, name, _: harness.checker.before_call(
            self.context.identity.holder, service, name
        )
        self.faults.after_each = harness.checker.check
        self._boots = itertools.count(1)
        self.boot()

    def boot(self) -> None:
        """Restart the process, with empty caches and a new name as claim holder."""
        harness, holder = self.harness, f"{self.name}-{next(self._boots)}"
        self.context = Context(
            clock=harness.clock,
            issuer=FakeIssuer(harness.account, self.faults),
            secrets=FakeSecrets(harness.vault, self.faults),
            ledgers=FakeLedgers(harness.vault, self.faults),
            audit=FakeAudit(harness.trail, self.faults, holder),
            identity=ProcessIdentity("test", INSTALLATION, holder, None, harness.adopted_until),
            settings=PlannerSettings(CLAIM_TIMEOUT, timedelta(days=7), 3),
            rate_limiter=RateLimiter(harness.clock, 6000),
            new_id=harness.new_id,
            refresh_target=harness.current,
            fleet=replace(Fleet.for_targets(harness.targets), started_at=harness.clock.now()),
        )
        self.context = harness.connect_applications(self.context, self.faults)
        self.reports: dict[str, ReconcileReport] = {}
        self.booted = False

    def run(self, *, request: OperatorRequest | None = None, full: bool = False) -> ReconcileReport:
        """Reconcile the first target once, and return its report.

        The first run after a start, and every run with `full`, resyncs all targets instead. If an
        injected fault kills the process, it restarts and the report is empty.
        """
        first = self.harness.targets[0]
        try:
            if full or not self.booted:
                resync_report = self._resync(request)
                self.booted = self.booted or resync_report.listing_error is None
                report = next(
                    report for report in resync_report.reports if report.target.name == first.name
                )
            else:
                previous_failure = self._previous_failure(first.name)
                report = reconcile(
                    self.context, first, request=request, previous_failure=previous_failure
                )
        except ProcessDeath:
            self.boot()
            report = ReconcileReport(
                target=first, finished_at=self.harness.clock.now(), plan=None, snapshot=None
            )
        self._recheck_management_key()
        self.reports[first.name] = report
        return report

    def _recheck_management_key(self) -> None:
        """Unblock writes once the management key is accepted again, as the daemon does."""
        if self.context.rate_limiter.blocked_reason() is None:
            return
        try:
            self.context.issuer.whoami_management()
        except ServiceError, ProcessDeath:
            return
        self.context.rate_limiter.unblock_writes()

    def _resync(self, request: OperatorRequest | None) -> ResyncReport:
        with contextlib.suppress(ServiceError, AuditUnavailableError):
            close_interrupted_intents(self.context, self.harness.targets)
        failures = {
            name: report.failure
            for name, report in self.reports.items()
            if report.failure is not None
        }
        first_name = self.harness.targets[0].name
        return resync(
            self.context,
            self.harness.targets,
            previous_failures=failures,
            get_request=lambda target: request if target.name == first_name else None,
        )

    def _previous_failure(self, name: str) -> FailureRecord | None:
        report = self.reports.get(name)
        return report.failure if report is not None else None

    def run_for(self, duration: timedelta, *, request: OperatorRequest | None = None) -> None:
        """Run for `duration`: reconcile whenever that is due, and resync hourly."""
        clock = self.harness.clock
        deadline = clock.now() + duration
        next_resync = clock.now()
        reconciles = 0
        while clock.now() < deadline:
            full = clock.now() >= next_resync
            if full:
                next_resync = clock.now() + _RESYNC_INTERVAL
            report = self.run(request=request, full=full)
            reconciles += 1
            if reconciles > _MAX_RECONCILES:
                raise BrokenInvariantError("the process does not converge")
            wake_times = [deadline, next_resync]
            if report.wake_at is not None:
                wake_times.append(report.wake_at)
            if report.plan is None or not self.booted:
                wake_times.append(clock.now() + timedelta(seconds=15))
            clock.advance(max(min(wake_times) - clock.now(), timedelta(seconds=1)))


@dataclass
class EngineHarness:
    """The fake services, their invariant checker and the main process.

    Attributes:
        targets: the configured targets.
        cache: how long applications keep using a value that they have read.
        adopted_until: when `adopt_all` was last called.
    """

    targets: tuple[Target, ...] = field(default_factory=lambda: (target(),))
    cache: timedelta = timedelta(0)
    adopted_until: datetime | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.clock = FakeClock()
        self.account = FakeAccount(self.clock.now)
        self.vault = FakeVault(self.clock.now)
        self.trail = FakeTrail(self.clock.now)
        self.late = DelayedEffects()
        self.checker = InvariantChecker(
            self.account, self.vault, self.trail, self.targets, self.cache
        )
        self.checker.installation = INSTALLATION
        self.late.after_each = self.checker.check
        self.clock.on_advance = self._time_passed
        self.clock.next_stop = self.late.next_at
        self._ids = itertools.count(1)
        self.vault.put(PATH, {"OTHER": "stays"})
        self.set_up_applications()
        self.process = Process(self, "process")

    def set_up_applications(self) -> None:
        """Create the applications' files and hooks. By default, there are none."""

    def connect_applications(self, context: Context, faults: Faults) -> Context:
        """Return a process's context with the ports for the applications' files and hooks."""
        del faults
        return context

    def __setattr__(self, name: str, value: object) -> None:
        """Pass a changed configuration on to the invariant checker and the main process."""
        object.__setattr__(self, name, value)
        if name == "targets" and "checker" in vars(self):
            self.checker.targets = self.targets
            self.context.fleet.configure(self.targets)

    def new_id(self) -> str:
        """Return a unique ID of 16 hex digits."""
        return f"{next(self._ids):016x}"

    def current(self, target: Target) -> Target:
        """Return the current configuration of a target."""
        return next(
            (configured for configured in self.targets if configured.name == target.name), target
        )

    def adopt_all(self) -> None:
        """Simulate an operator who adopts all existing keys, including untracked ones."""
        self.adopted_until = self.clock.now()
        identity = replace(self.context.identity, adopted_until=self.adopted_until)
        self.process.context = replace(self.context, identity=identity)

    # The main process.

    @property
    def context(self) -> Context:
        """The main process's context."""
        return self.process.context

    @property
    def faults(self) -> Faults:
        """The main process's fault injector."""
        return self.process.faults

    @property
    def reports(self) -> dict[str, ReconcileReport]:
        """The main process's latest reports, by target name."""
        return self.process.reports

    def run(self, *, request: OperatorRequest | None = None, full: bool = False) -> ReconcileReport:
        """Reconcile once in the main process. See `Process.run`."""
        return self.process.run(request=request, full=full)

    def run_for(self, duration: timedelta, *, request: OperatorRequest | None = None) -> None:
        """Run the main process for `duration`. See `Process.run_for`."""
        self.process.run_for(duration, request=request)

    def start_process(self, name: str = "rival") -> Process:
        """Start an additional process."""
        return Process(self, name)

    def start_rival_during_stalls(self) -> Process:
        """Return a second process, which runs whenever the main one stalls in a slow call."""
        rival = self.start_process()

        def run_rival(seconds: float) -> None:
            rival.run_for(timedelta(seconds=seconds))
            rival.run()

        self.faults.sleep = run_rival
        return rival

    # The true state.

    @property
    def exempt_keys(self) -> set[str]:
        """The hashes of keys that a test has exempted from the availability checks."""
        return self.checker.exempt_keys

    @property
    def has_served(self) -> set[str]:
        """The names of targets that have served a key, and must therefore keep serving one."""
        return self.checker.has_served

    def ledger(self, name: str = "app") -> Ledger | None:
        """Return the current ledger of a target."""
        return self.checker.ledger(name)

    def served_hash(self, path: str = PATH) -> str | None:
        """Return the hash of the key that applications currently read from a secret."""
        return self.checker.served_hash(path)

    def next_wake(self) -> datetime | None:
        """Return when the main process will next reconcile the first target."""
        report = self.reports.get(self.targets[0].name)
        return report.wake_at if report is not None else None

    def _time_passed(self) -> None:
        """Apply the delayed writes that are due, and simulate applications using their keys."""
        self.late.land(self.clock.now())
        self.checker.simulate_usage()

    def check_steady_state(self) -> None:
        """Check the steady-state invariants."""
        self.checker.check_steady_state()

    def converge(self) -> None:
        """Run for up to seven more hours, until the steady-state invariants hold.

        Without faults, they hold between the deletion of an old key and the next rotation.
        """
        for _ in range(7):
            try:
                return self.check_steady_state()
            except BrokenInvariantError:
                self.run_for(timedelta(hours=1))
        return self.check_steady_state()
