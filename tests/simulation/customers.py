"""Small lives of customers: a shop writes their lists, people type commands, and processes die.

Two groups serve keys in the same place, so customers can move. The commands are the real ones, and a
small daemon follows lists and looks at keys as the real one does. The judge knows only what the shop or a
person said last of each customer.
"""

from __future__ import annotations

import contextlib
import copy
import io
import itertools
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import click
import pytest

from rotator.adapters.hooks import ConfiguredHooks
from rotator.cli.app import CliSession
from rotator.cli.commands.member.command import member
from rotator.config import Config, SecretResolver, load
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import NewKeySpec, SpendCounters
from rotator.daemon.controller.target_registry import TargetRegistry
from rotator.engine.context import Context
from rotator.engine.customers.registry import CustomerRegistry
from rotator.engine.fleet import Fleet
from rotator.engine.observation.key_watch import poll_key_listing
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.reconcile import reconcile
from rotator.engine.resync import close_interrupted_intents, resync
from rotator.errors import RotatorError
from rotator.ports import MintedKey
from rotator.secret import Secret
from rotator.services import connection
from rotator.wiring import Runtime
from tests.support.fakes.audit import FakeAudit, FakeTrail
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.faults import Faults, Kind, ProcessDeath
from tests.support.fakes.issuer import FakeAccount, FakeIssuer
from tests.support.fakes.vault import FakeLedgers, FakeSecrets, FakeVault

NAMES = ("acme", "beta", "gamma")
"""They are customers of the first group when a life begins."""
GROUPS = ("eu", "us")
PLANS = {"free": 2.0, "pro": 50.0}
"""What a key of each may spend."""

_FIELD = "OPENROUTER_API_KEY"
_CONFIG = """
instance = "shop"
openrouter = { management_key = { env = "NONE" }, writes_per_minute = 6000 }
vault = { address = "http://127.0.0.1:1", auth = { method = "token", token = { env = "NONE" } }, state = "s/r" }
daemon = { workers = 1, resync = "1h" }

[policy.standard]
every = "90d"
grace = "10m"
drain = { quiet_for = "10m", deadline = "1h", evidence = "usage" }
quarantine = "1h"
"""
_GROUP = """
[[group]]
name = "{0}"
members = "secret/{0}"
secret = "secret/keys/{{member}}"
max_ended = 100
plan.free = {{ limit = 2.0, limit_reset = "monthly" }}
plan.pro = {{ limit = 50.0, limit_reset = "monthly" }}
"""
_COMMANDS = {
    "adds": ("add",),
    "sets": ("set",),
    "suspends": ("suspend", "--yes"),
    "locks": ("suspend", "--yes", "--lock"),
    "resumes": ("resume",),
    "ends": ("end", "--yes"),
}
_STATES = {
    "adds": "active",
    "suspends": "suspended",
    "locks": "suspended",
    "resumes": "active",
    "ends": "ended",
}
_DEATHS = (Kind.DIE_BEFORE, Kind.DIE_AFTER)
_IN_THE_LIST = ("writes", "rolls back")
_EMERGENCIES = ("suspends", "locks")
_PAUSES = [timedelta(minutes=each) for each in (0, 1, 20, 60, 60, 60, 360)]
"""Before each heartbeat that counts in half a day. Old keys take three of them to go."""


class BrokenPromiseError(AssertionError):
    """A customer has not what the shop or a person wanted."""


@dataclass(frozen=True)
class Event:
    """Something that happens.

    Attributes:
        what: "writes" is the shop, "rolls back" somebody with an earlier list, "beats" the daemon, and
            "rests" half a day in which nothing else happens. All others are commands.
        group: whose list it is.
        name: of the customer.
        state: which the shop writes.
        plan: which the customer gets, "" for the same as before.
        call: at which of its calls `then` happens.
        then: the process dies, or somebody else does something.
    """

    what: str
    group: str = ""
    name: str = ""
    state: str = ""
    plan: str = ""
    call: int = 0
    then: Kind | Event | None = None

    def __str__(self) -> str:
        words = (self.what, self.group, self.name, self.state, self.plan)
        told = " ".join(each for each in words if each)
        return f"{told} (call {self.call}: {self.then})" if self.then else told


@dataclass
class Said:
    """What the shop or a person said last.

    Attributes:
        lists: by group and customer, the state and the plan.
        changed: by group and customer, which event changed that last.
        locked: whom only `resume` brings back.
        unsure: of whom nobody can say since a command broke off, with its group and what it was.
    """

    lists: dict[str, dict[str, tuple[str, str]]]
    changed: dict[tuple[str, str], int] = field(default_factory=dict)
    locked: set[str] = field(default_factory=set)
    unsure: set[tuple[str, str, str]] = field(default_factory=set)

    def plan_of(self, name: str) -> str:
        """Return the plan by which a customer may spend now, or ""."""
        entries = [each[name] for each in self.lists.values() if name in each]
        plans = [plan for state, plan in entries if state == "active"]
        return plans[0] if plans and name not in self.locked else ""

    def is_unsure(self, name: str) -> bool:
        return any(name == each for each, _, _ in self.unsure)

    def after(self, event: Event, number: int) -> Said:
        """Return what is said once somebody says something."""
        said = copy.deepcopy(self)
        known = said.lists[event.group]
        state, plan = known.get(event.name, ("active", "free"))
        new = (event.state or _STATES.get(event.what, state), event.plan or plan)
        if known.get(event.name) != new:
            said.changed[event.group, event.name] = number
        known[event.name] = new
        if event.what in _EMERGENCIES:
            for group, members in said.lists.items():
                state, plan = members.get(event.name, ("", ""))
                if state == "active":
                    members[event.name] = ("suspended", plan)
                    said.changed[group, event.name] = number
        if event.what == "locks":
            said.locked.add(event.name)
        if event.what == "resumes":
            said.locked.discard(event.name)
        return said


@dataclass
class _Running:
    """An event that is under way, with how many calls it made, and whether its process died."""

    event: Event
    calls: int = 0
    is_dead: bool = False


class _Session(CliSession):
    def load_config(self, *, log_level: str | None = None, lenient: bool = False) -> Config:
        del log_level, lenient
        return _config()


@cache
def _config() -> Config:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "config.toml")
        path.write_text(_CONFIG + "".join(map(_GROUP.format, GROUPS)))
        return load(path)


class _Account(FakeAccount):
    def make(self, new: NewKeySpec) -> MintedKey:
        made = super().make(new)
        nothing = SpendCounters(0.0, 0.0, 0.0, 0.0)
        return replace(made, key=self.change(made.key.hash, credits=nothing, byok=nothing))


class _Process(Runtime):
    """What a command or a daemon opens."""

    def context(self, *, asks: bool = True) -> Context:
        mine, numbers = int(self.holder.partition("-")[2]), itertools.count(1)
        context = Runtime.context(self, asks=asks)
        return replace(context, new_id=lambda: f"{mine:08x}{next(numbers):08x}")

    def close(self) -> None:
        """Nothing is open."""


class _Daemon:
    """Does what a heartbeat, a listing and a resync of the real one do, in turn."""

    def __init__(self, services: _Process) -> None:
        self._groups, self._fleet = services.customers, services.fleet
        self._context = services.context()
        self._table = TargetRegistry(())
        self._resync_at = self._context.clock.now()

    def beat(self) -> None:
        """Follow the lists, and look at each target whose time has come."""
        context, table = self._context, self._table
        now = context.clock.now()
        self._groups.sync(context)
        targets = tuple(self._groups.targets())
        changes = table.configure(targets)
        self._fleet.configure(targets)
        if now >= self._resync_at:
            close_interrupted_intents(context, targets)
            done = resync(context, targets, previous_failures=table.failures())
            seen = {each.target.name: each for each in done.reports}
            removed = [
                each.snapshot.target
                for each in done.reports
                if each.snapshot is not None and not each.snapshot.target.is_configured
            ]
            table.set_removed_targets(removed)
            for target in (*targets, *removed):
                if target.name in seen:
                    table.record_report(target, seen[target.name], timedelta(seconds=15))
            self._resync_at = now + timedelta(hours=1)
            return
        news = poll_key_listing(context, table.snapshots())[1]
        names = (*changes.added, *changes.changed, *table.due_target_names(now), *news)
        for name in dict.fromkeys(names):
            if (entry := table.get(name)) is not None:
                report = reconcile(context, entry[0], previous_failure=entry[1])
                table.record_report(entry[0], report, timedelta(seconds=15))

    def notes(self) -> tuple[str, ...]:
        return tuple(self._groups.warnings())


class Life:
    """One life: the services, the processes, and the judge.

    Attributes:
        said: what the shop or a person said last.
        off: customers who are known to be off, and stay so until somebody says something else.
        on: the same for those who have a working key.
    """

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.account = _Account(self.clock.now)
        self.vault = FakeVault(self.clock.now)
        self.trail = FakeTrail(self.clock.now)
        self.said = Said({each: {} for each in GROUPS})
        self.off = set[str]()
        self.on = set[str]()
        self.faults = Faults(self.clock.now, self.clock.sleep)
        self.faults.choose = self._trouble
        self.faults.after_each = self._check
        self._past: list[dict[str, dict[str, tuple[str, str]]]] = []
        self._rolled_back = False
        self._untold = ""
        self._numbers = itertools.count(1)
        self._running: list[_Running] = []
        self._daemon: _Daemon | None = None
        for group in GROUPS:
            self.vault.put(f"secret/{group}", {})

    def live(self, events: Iterable[Event]) -> None:
        """Let events happen one after the other, and come to rest.

        Raises:
            BrokenPromiseError: a customer has not what the shop or a person wanted.
        """
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(connection, "create_runtime", self._connect)
            first = [Event("writes", GROUPS[0], name) for name in NAMES]
            for each in (*first, Event("rests"), *events, Event("rests")):
                self._happen(each)

    def _happen(self, event: Event) -> None:
        self._running.append(_Running(event))
        followed = self.said.lists
        self.clock.advance(timedelta(seconds=20))
        try:
            match event.what:
                case "writes":
                    self._write(event)
                case "rolls back":
                    self._roll_back(event)
                case "beats":
                    self._beat()
                case "rests":
                    self._rest()
                case _:
                    self._command(event)
        finally:
            died = self._running.pop().is_dead
        if event.what not in _IN_THE_LIST and not died:
            self._past.append(followed)
        if died:
            self._untold = ""
        self._check()

    def _trouble(self, *_: object) -> Kind | None:
        """Let a process die at its call, or something else happen before it."""
        running = self._running[-1]
        running.calls += 1
        if running.is_dead:
            return Kind.DIE_BEFORE
        then = running.event.then if running.calls == running.event.call else None
        if isinstance(then, Event):
            self._happen(then)
            return None
        running.is_dead = then in _DEATHS
        return then

    # What people do.

    def _write(self, event: Event) -> None:
        """Write one customer's settings, as `curl -X PATCH` does."""
        path = f"secret/{event.group}"
        fields = self.vault.current(path) or {}
        before = fields.get(event.name, {"state": "active", "plan": "free"})
        state, plan = event.state or before["state"], event.plan or before.get("plan", "free")
        if event.name not in fields or before != {"state": state, "plan": plan}:
            self._say(replace(event, state=state, plan=plan))
            self.vault.put(path, {**fields, event.name: {"state": state, "plan": plan}})

    def _roll_back(self, event: Event) -> None:
        """Write the last list that was in force and lacks the changes of several customers.

        Once in a life: the second time it would be meant.
        """
        group, now = event.group, self.said.lists[event.group]
        for earlier in (each[group] for each in reversed(self._past)):
            other = {name for name, each in earlier.items() if each != now[name]}
            several = len({self.said.changed[group, name] for name in other}) > 1
            if several and not self.said.unsure and not self._rolled_back:
                fields = {
                    name: {"state": each, "plan": plan} for name, (each, plan) in earlier.items()
                }
                self.vault.put(f"secret/{group}", fields)
                self._rolled_back, self._untold = True, group

    def _say(self, event: Event) -> None:
        """Take what somebody says; it holds from now on."""
        self.said = self.said.after(event, next(self._numbers))
        self._untold = "" if self._untold == event.group else self._untold
        self._expect(event.name, self.said)

    def _expect(self, name: str, said: Said) -> None:
        """Judge a customer at each instant only as long as nothing new is said."""
        if said.is_unsure(name) or said.plan_of(name):
            self.off.discard(name)
        if said.is_unsure(name) or not said.plan_of(name):
            self.on.discard(name)

    def _command(self, event: Event) -> None:
        """Type a command."""
        name, unsure = event.name, self.said.unsure
        typed = [*_COMMANDS[event.what], name, "--group", event.group]
        typed += ["--plan", event.plan] if event.plan else []
        doubt = (name, event.group, event.what)
        if isinstance(event.then, Event) and event.then.name == name:
            unsure.add(doubt)  # who has the last word?
        self._expect(name, self.said.after(event, 0))
        if event.what in _EMERGENCIES:
            self.on.discard(name)
        try:
            with (
                contextlib.redirect_stderr(io.StringIO()),
                contextlib.redirect_stdout(io.StringIO()),
            ):
                code = member.main(typed, obj=_Session(Path(), None), standalone_mode=False)
        except click.UsageError:
            return
        except (ProcessDeath, RotatorError):
            code = -1
        unsure = self.said.unsure
        if code or (doubt in unsure and event.then and event.what != "locks"):
            unsure.add(doubt)
            return
        unsure -= {(name, event.group, each) for each in _STATES if event.what in ("resumes", each)}
        self._say(event)
        if event.what in _EMERGENCIES:
            self.off.add(name)

    # What the daemon does.

    def _beat(self) -> None:
        try:
            if self._daemon is None:
                self._daemon = _Daemon(self._connect(_config(), mode="run"))
            self._daemon.beat()
        except RotatorError:  # the real one goes on, too
            return
        except ProcessDeath:
            self._daemon = None
            return
        if self._untold and not any("outdated copy" in each for each in self._daemon.notes()):
            raise BrokenPromiseError(f"nobody is told of the old list of {self._untold}")
        self._untold = ""

    def _rest(self) -> None:
        """Let half a day pass, and judge."""
        for pause in _PAUSES:
            self.clock.advance(pause)
            self._beat()
        for name in {each for known in self.said.lists.values() for each in known}:
            self._judge(name)

    def _connect(self, config: Config, *, mode: str, **_: Any) -> _Process:
        holder = f"host-{next(self._numbers)}"
        return _Process(
            config=config,
            mode=mode,
            clock=self.clock,
            vault=None,  # type: ignore[arg-type]
            secrets=FakeSecrets(self.vault, self.faults),  # type: ignore[arg-type]
            ledgers=FakeLedgers(self.vault, self.faults),  # type: ignore[arg-type]
            issuer=FakeIssuer(self.account, self.faults),  # type: ignore[arg-type]
            audit=FakeAudit(self.trail, self.faults, holder),
            fleet=Fleet(),
            rate_limiter=RateLimiter(self.clock, 6000),
            customers=CustomerRegistry(config.groups, writable=True),
            hooks=ConfiguredHooks(()),
            notifier=None,
            stopping=lambda: False,
            secret_resolver=SecretResolver({}),
            holder=holder,
        )

    # The judge.

    def _working(self, name: str) -> set[str]:
        """Return the hashes of all keys of a customer that work."""
        markers = ((key, parse_marker(self.account.keys[key].name)) for key in self.account.keys)
        own = (key for key, marker in markers if marker and marker.target.endswith(f"/{name}"))
        return {key for key in own if self.account.accepts(key)}

    def _served(self, name: str) -> str:
        """Return the hash of what the customer's applications read."""
        value = (self.vault.current(f"secret/keys/{name}") or {}).get(_FIELD)
        return Secret(value).sha256() if value else ""

    def _check(self) -> None:
        """Judge what holds at each instant."""
        for name in self.off:
            if self._working(name):
                raise BrokenPromiseError(f"{name} is off, but has a working key")
        for name in self.on:
            if not self.account.accepts(self._served(name)):
                raise BrokenPromiseError(f"{name} is active, but refused")

    def _judge(self, name: str) -> None:
        """Judge what holds once all came to rest."""
        plan, working, served = self.said.plan_of(name), self._working(name), self._served(name)
        if len(working) > 1:
            raise BrokenPromiseError(f"{name} has {len(working)} keys for ever")
        if self.said.is_unsure(name):
            return
        if working != ({served} if plan else set()):
            raise BrokenPromiseError(f"{name} should have {plan or 'no key'}, and has {working}")
        if plan and self.account.keys[served].limit != PLANS[plan]:
            raise BrokenPromiseError(f"{name} has not the limit of {plan}")
        (self.on if plan else self.off).add(name)


def events(seed: int) -> tuple[Event, ...]:
    """Return what happens in a life."""
    random = Random(seed)
    names, groups = NAMES[: random.randint(1, 3)], random.choice((GROUPS[:1], GROUPS))

    def one(*kinds: str) -> Event:
        what = random.choice(kinds)
        if what in ("beats", "rests"):
            return Event(what)
        event = Event(what, random.choice(groups), random.choice(names))
        if what == "writes":
            states = ("active", "active", "suspended", "ended")
            return replace(event, state=random.choice(states), plan=random.choice(("", *PLANS)))
        return replace(event, plan=random.choice((*PLANS,))) if what in ("adds", "sets") else event

    found: list[Event] = []
    for _ in range(random.randint(3, 15)):
        event = one(*["writes"] * 6, *["beats"] * 5, *_COMMANDS, "locks", "rolls back", "rests")
        trouble = random.choice((*_DEATHS, Kind.ERROR, Kind.UNSETTLED, one("writes")))
        if random.random() < 0.2 and event.what in ("beats", *_COMMANDS):
            found.append(replace(event, call=random.randint(1, 40), then=trouble))
            if isinstance(trouble, Event) or random.random() < 0.3:
                continue  # else whoever typed it does so again
        found.append(event)
    return tuple(found)


def failure(found: Iterable[Event]) -> str:
    """Return what is wrong with a life, or ""."""
    try:
        Life().live(found)
    except BrokenPromiseError as error:
        return str(error)
    return ""


def shrunk(found: tuple[Event, ...]) -> tuple[Event, ...]:
    """Leave out what a failure does not need."""
    for index in reversed(range(len(found))):
        less = (*found[:index], *found[index + 1 :])
        if failure(less):
            found = less
    return found
