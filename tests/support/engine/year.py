"""Simulates months of spending, rotations and daemon crashes on the sandbox's account."""

import random
from collections import defaultdict
from collections.abc import Callable
from copy import replace
from datetime import date, datetime, time, timedelta
from typing import Any

from rotator.core.keys.model import get_limit_period_start
from rotator.core.model.request import OperatorRequest
from rotator.core.target import Target
from rotator.engine.observation.key_watch import observe_with_listing, poll_key_listing
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.engine.resync import resync
from rotator.engine.usage import save_usage
from rotator.sandbox.openrouter import OpenRouterAccount
from tests.support.engine.harness import EngineHarness, Process
from tests.support.fakes.faults import Kind, ProcessDeath
from tests.support.fakes.sandbox import SandboxIssuer

_HOUR = timedelta(hours=1)
_MINUTE = timedelta(minutes=1)
_USAGE_LAG = 10 * _MINUTE
"""How long after midnight the account still reports the previous day's usage."""

_USAGE_FIELDS = [
    f"{kind}_{window}"
    for kind in ("usage", "byok_usage")
    for window in ("daily", "weekly", "monthly")
]


class Daemon(Process):
    """A process that uses the simulated account instead of the harness's fake account."""

    world: Year

    def boot(self) -> None:
        super().boot()
        self.faults.after_each = lambda: None
        self.faults.choose = self.world.fault
        issuer = SandboxIssuer(self.world.account, self.world.management_key, self.faults)
        issuer.transform_entry = self.world.reported_entry
        self.context = replace(self.context, issuer=issuer)


class Year:
    """A long-running simulation, which records what each target really spent.

    Attributes:
        wants: by target, the US dollars per hour that its application tries to spend.
        crash_rate: the probability of a crash at a call; ten times that at an OpenRouter write.
        spent: what was spent, by target and day.
        poll_interval: the time between two key listings, except around midnight.
        midnight_window: how long before and after midnight keys are listed every five minutes.
        saves_usage: whether usage is saved once a day. The real daemon saves it hourly.
        longest_poll_gap: the longest time between two polls that were completely processed.
        on_poll: called after each such poll.
        on_spend: called with a target and the amount that it has just spent.
        on_rejection: called with a target whose served key has just been rejected.
        crashes: the number of crashes, by call name.
    """

    def __init__(
        self,
        targets: tuple[Target, ...],
        wants: dict[str, float],
        *,
        seed: int = 1,
        crash_rate: float = 0,
    ) -> None:
        self.rng = random.Random(seed)
        self.harness = EngineHarness(targets)
        self.harness.trail.on_append = lambda _: (
            None
        )  # the harness's checker watches another account
        self.harness.clock.on_advance = lambda: None
        self.wants = wants
        self.crash_rate = crash_rate
        self.spent: dict[str, dict[date, float]] = defaultdict(lambda: defaultdict(float))
        self.poll_interval = _HOUR
        self.saves_usage = False
        self.midnight_window = 30 * _MINUTE, 30 * _MINUTE
        self.longest_poll_gap = timedelta()
        self.on_poll: Callable[[], None] = lambda: None
        self.on_spend: Callable[[Target, float], None] = lambda *_: None
        self.on_rejection: Callable[[Target], None] = lambda _: None
        self.crashes: dict[str, int] = defaultdict(int)
        self.account = OpenRouterAccount(now=self.harness.clock.now, rng=self.rng)
        self.management_key = self.account.add_management_key()
        self._last_usage: dict[str, dict[str, Any]] = {}
        self._reports: dict[str, ReconcileReport] = {}
        self._keys_in_use: dict[str, list[str]] = defaultdict(list)
        Daemon.world = self
        self.daemon = Daemon(self.harness, "daemon")

    @property
    def now(self) -> datetime:
        return self.harness.clock.now()

    def configure(self, *targets: Target) -> None:
        """Change the configuration. The daemon then reconciles the new and changed targets."""
        unchanged = {target.name for target in {*self.harness.targets}.intersection(targets)}
        self.harness.targets = targets
        self.daemon.context.fleet.configure(targets)
        self._reports = {
            name: report for name, report in self._reports.items() if name in unchanged
        }

    def request_resync(self) -> None:
        """Make the daemon resync instead of its next poll."""
        self._reports = {}

    def fault(self, service: str, name: str, is_write: bool) -> Kind | None:
        """Crash the process at random before or after a call, most often at OpenRouter writes."""
        if not self.crash_rate:  # A draw would make the scenario depend on the number of calls.
            return None
        rare = service != "openrouter" or not is_write
        if self.rng.random() >= (self.crash_rate if rare else 10 * self.crash_rate):
            return None
        self.crashes[f"{service}.{name}"] += 1
        return self.rng.choice((Kind.DIE_BEFORE, Kind.DIE_AFTER))

    def reported_entry(self, entry: dict[str, Any]) -> dict[str, Any]:
        """Return a key entry as OpenRouter reports it: outdated just after midnight."""
        if self.now < get_limit_period_start("daily", self.now) + _USAGE_LAG:
            return entry | self._last_usage.get(entry["hash"], {})
        self._last_usage[entry["hash"]] = {name: entry[name] for name in _USAGE_FIELDS}
        return entry

    def run_until(self, until: datetime, *, rotate: float = 0.0) -> None:
        """Run the simulation: spend, advance the time and poll the account, repeatedly.

        Args:
            until: when to stop.
            rotate: the probability that an operator rotates a target between two polls.
        """
        polled_at = self.now
        while self.now < until:
            (before, after), since_midnight = (
                self.midnight_window,
                self.now - get_limit_period_start("daily", self.now),
            )
            until_window = 24 * _HOUR - before - since_midnight
            is_near_midnight = until_window <= timedelta() or since_midnight < after
            gap = 5 * _MINUTE if is_near_midnight else min(self.poll_interval, until_window)
            for target in self.harness.targets:
                self._spend(target, gap / _HOUR)
            self.harness.clock.advance(gap)
            try:
                self._poll_and_reconcile()
                self.longest_poll_gap, polled_at = (
                    max(self.longest_poll_gap, self.now - polled_at),
                    self.now,
                )
                self.on_poll()
                for target in self.harness.targets:
                    if self.rng.random() < rotate:
                        self._reconcile(target, request=OperatorRequest())
            except ProcessDeath:
                self.daemon.boot()
                self._reports = {}

    def _poll_and_reconcile(self) -> None:
        """Poll the key listing and reconcile what changed or is due. Resync after a restart."""
        context = self.daemon.context
        if not self._reports:
            reports = resync(context, self.harness.targets).reports
            self._reports = {report.target.name: report for report in reports}
            return
        snapshots = [
            report.snapshot for report in self._reports.values() if report.snapshot is not None
        ]
        listing, changed = poll_key_listing(context, snapshots)
        usage = context.fleet.usage.latest
        if self.saves_usage and (
            usage is None or usage.observed_at < get_limit_period_start("daily", self.now)
        ):
            save_usage(context, snapshots, listing)
        for target in self.harness.targets:
            report = self._reports.get(target.name)
            wake_at = report.wake_at if report is not None else self.now
            if target.name in changed:
                observation = observe_with_listing(context, target, None, listing)
                report = reconcile(context, target, observation=observation)
                self._reports[target.name] = report
            elif wake_at is not None and wake_at <= self.now:
                self._reconcile(target)

    def _reconcile(self, target: Target, request: OperatorRequest | None = None) -> None:
        self._reports[target.name] = reconcile(self.daemon.context, target, request=request)

    def _spend(self, target: Target, hours: float) -> None:
        """Spend with the served key, and for a while with the previous one, within their limits."""
        served = self.harness.served_hash(target.secret.path)
        used = self._keys_in_use[target.name]
        if served is not None and served not in used:
            used[:] = [*used, served][-2:]
        is_rejected = served is None
        for key_hash in used:
            key = self.account._keys[key_hash]
            remaining = key.remaining(self.now)
            wanted = self.wants[target.name] * hours / len(used)
            amount = wanted if remaining is None else min(wanted, max(0.0, remaining))
            if key_hash == served:
                is_rejected = amount < wanted or not key.works(self.now)
            if amount and key.works(self.now):
                self.account.spend(key_hash, amount)
                self.spent[target.name][self.now.date()] += amount
                self.on_spend(target, amount)
        if is_rejected:
            self.on_rejection(target)
        if len(used) > 1 and self.rng.random() < 0.5:
            used.pop(0)  # all applications have switched to the new key

    def windows(self, target: Target) -> dict[datetime, float]:
        """Return what a target spent in each period of its limit, by the start of the period."""
        totals: dict[datetime, float] = defaultdict(float)
        for day, amount in self.spent[target.name].items():
            noon = datetime.combine(day, time(12), self.now.tzinfo)
            totals[get_limit_period_start(target.key.resolve_limit_reset(None), noon)] += amount
        return totals

    def limits_set(self) -> int:
        """Return how often a key's limit was changed."""
        return sum(event.name == "key.limit" for _, event in self.harness.trail.lines) // 2
