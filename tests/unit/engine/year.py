"""Months in which customers spend, keys are rotated and the daemon dies, on a simulated account."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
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
from tests.support.fakes.faults import Kind, ProcessDeath
from tests.support.fakes.sandbox import SandboxIssuer
from tests.unit.engine.harness import Lab, Process

_HOUR = timedelta(hours=1)
_MINUTE = timedelta(minutes=1)
_LATE = 10 * _MINUTE
"""For how long after midnight the account shows the figures of the day before."""

_FIGURES = [
    f"{kind}_{window}"
    for kind in ("usage", "byok_usage")
    for window in ("daily", "weekly", "monthly")
]


class Daemon(Process):
    """The process, over the simulated account."""

    world: Year

    def boot(self) -> None:
        super().boot()
        self.faults.after_each = lambda: None
        self.faults.choose = self.world.fault
        issuer = SandboxIssuer(self.world.account, self.world.management_key, self.faults)
        issuer.shown = self.world.shown
        self.context = replace(self.context, issuer=issuer)


class Year:
    """What happens, and what is true of it.

    Attributes:
        wants: by target, the US dollars that it would spend in an hour.
        spent: by target and day, what it did spend.
        gap: how often the account is listed, but for the time around midnight.
        near: for how long before and after midnight it is listed every five minutes.
        keeps_books: whether what all keys spent is written down once a day; a daemon does it each hour.
        blind: the longest time from one listing that was acted on to the next.
        looked: is called after each of these listings.
        spends: is called with each target that has just spent something, and how much.
        refused: is called with each target whose served key has just refused a call.
        deaths: by call, how often the process died there.
    """

    def __init__(
        self,
        targets: tuple[Target, ...],
        wants: dict[str, float],
        *,
        seed: int = 1,
        dies: float = 0,
    ) -> None:
        self.rng = random.Random(seed)
        self.lab = Lab(targets)
        self.lab.trail.on_append = lambda _: None  # these promises are about another account
        self.lab.clock.on_advance = lambda: None
        self.wants = wants
        self.dies = dies
        self.spent: dict[str, dict[date, float]] = defaultdict(lambda: defaultdict(float))
        self.gap = _HOUR
        self.keeps_books = False
        self.near = 30 * _MINUTE, 30 * _MINUTE
        self.blind = timedelta()
        self.looked: Callable[[], None] = lambda: None
        self.spends: Callable[[Target, float], None] = lambda *_: None
        self.refused: Callable[[Target], None] = lambda _: None
        self.deaths: dict[str, int] = defaultdict(int)
        self.account = OpenRouterAccount(now=self.lab.clock.now, rng=self.rng)
        self.management_key = self.account.add_management_key()
        self._figures: dict[str, dict[str, Any]] = {}
        self._reports: dict[str, ReconcileReport] = {}
        self._used: dict[str, list[str]] = defaultdict(list)
        Daemon.world = self
        self.daemon = Daemon(self.lab, "daemon")

    @property
    def now(self) -> datetime:
        return self.lab.clock.now()

    def configure(self, *targets: Target) -> None:
        """Change the configuration. The daemon then looks at what is new in it."""
        same = {each.name for each in {*self.lab.targets}.intersection(targets)}
        self.lab.targets = targets
        self.daemon.context.fleet.configure(targets)
        self._reports = {name: each for name, each in self._reports.items() if name in same}

    def fault(self, service: str, name: str, acts: bool) -> Kind | None:
        """Let the process die now and then, before or after a call, and rather in a change."""
        rare = service != "openrouter" or not acts
        if self.rng.random() >= (self.dies if rare else 10 * self.dies):
            return None
        self.deaths[f"{service}.{name}"] += 1
        return self.rng.choice((Kind.DIE_BEFORE, Kind.DIE_AFTER))

    def shown(self, entry: dict[str, Any]) -> dict[str, Any]:
        """Just after midnight the account still shows yesterday's figures."""
        if self.now < get_limit_period_start("daily", self.now) + _LATE:
            return entry | self._figures.get(entry["hash"], {})
        self._figures[entry["hash"]] = {name: entry[name] for name in _FIGURES}
        return entry

    def live(self, until: datetime, *, rotate: float = 0.0) -> None:
        """Live on. A listing comes after each `gap`, and every five minutes around midnight.

        Args:
            until: when to end.
            rotate: how probable it is that somebody rotates a target between two listings.
        """
        looked_at = self.now
        while self.now < until:
            (before, after), since_midnight = (
                self.near,
                self.now - get_limit_period_start("daily", self.now),
            )
            to_night = 24 * _HOUR - before - since_midnight
            is_near = to_night <= timedelta() or since_midnight < after
            gap = 5 * _MINUTE if is_near else min(self.gap, to_night)
            for target in self.lab.targets:
                self._spend(target, gap / _HOUR)
            self.lab.clock.advance(gap)
            try:
                self._look_after_all()
                self.blind, looked_at = max(self.blind, self.now - looked_at), self.now
                self.looked()
                for target in self.lab.targets:
                    if self.rng.random() < rotate:
                        self._reconcile(target, demand=OperatorRequest())
            except ProcessDeath:
                self.daemon.boot()
                self._reports = {}

    def _look_after_all(self) -> None:
        context = self.daemon.context
        if not self._reports:
            reports = resync(context, self.lab.targets).reports
            self._reports = {each.target.name: each for each in reports}
            return
        seen = [each.snapshot for each in self._reports.values() if each.snapshot is not None]
        account, news = poll_key_listing(context, seen)
        books = context.fleet.usage.latest
        if self.keeps_books and (
            books is None or books.observed_at < get_limit_period_start("daily", self.now)
        ):
            save_usage(context, seen, account)
        for target in self.lab.targets:
            report = self._reports.get(target.name)
            wake_at = report.wake_at if report is not None else self.now
            if target.name in news:
                observation = observe_with_listing(context, target, None, account)
                report = reconcile(context, target, observation=observation)
                self._reports[target.name] = report
            elif wake_at is not None and wake_at <= self.now:
                self._reconcile(target)

    def _reconcile(self, target: Target, demand: OperatorRequest | None = None) -> None:
        self._reports[target.name] = reconcile(self.daemon.context, target, request=demand)

    def _spend(self, target: Target, hours: float) -> None:
        """Use the served key, and for a while the one before it, as far as they let calls in."""
        served = self.lab.served_hash(target.secret.path)
        used = self._used[target.name]
        if served is not None and served not in used:
            used[:] = [*used, served][-2:]
        is_refused = served is None
        for key_hash in used:
            key = self.account._keys[key_hash]
            left = key.remaining(self.now)
            wanted = self.wants[target.name] * hours / len(used)
            amount = wanted if left is None else min(wanted, max(0.0, left))
            if key_hash == served:
                is_refused = amount < wanted or not key.works(self.now)
            if amount and key.works(self.now):
                self.account.spend(key_hash, amount)
                self.spent[target.name][self.now.date()] += amount
                self.spends(target, amount)
        if is_refused:
            self.refused(target)
        if len(used) > 1 and self.rng.random() < 0.5:
            used.pop(0)  # everybody has the new key by now

    def windows(self, target: Target) -> dict[datetime, float]:
        """Return what a target spent in each day, week or month that its limit knows."""
        found: dict[datetime, float] = defaultdict(float)
        for day, amount in self.spent[target.name].items():
            noon = datetime.combine(day, time(12), self.now.tzinfo)
            found[get_limit_period_start(target.key.resolve_limit_reset(None), noon)] += amount
        return found

    def limits_set(self) -> int:
        """Return how often a key's limit was changed."""
        return sum(event.name == "key.limit" for _, event in self.lab.trail.lines) // 2
