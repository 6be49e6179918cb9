"""A fleet to be shown: targets in every state, each planned by the planner itself."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any, cast

from rotator.config import Config
from rotator.core.ledger.model import (
    AuditHead,
    FailureRecord,
    ForeignValue,
    Hold,
    RetirementPolicy,
    RetiringKey,
    ServedKey,
)
from rotator.core.model.actions import Finding, Plan
from rotator.core.model.snapshot import ObservedLedger, Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import SecretRef, Target
from rotator.daemon.controller.state import DaemonState
from rotator.daemon.controller.target_registry import TargetRegistry
from rotator.daemon.controller.watchdog import ActivityTracker, ThreadActivity
from rotator.engine.context import Context
from rotator.engine.fleet import Fleet
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.reconcile import ReconcileReport
from rotator.events import (
    KeyCreate,
    KeyDisable,
    LedgerChange,
    Phase,
    ProcessStart,
    Result,
    Resync,
    SecretPublish,
    TargetAttention,
)
from rotator.web.app import WebApp
from rotator.web.audit_recorder import AuditRecorder
from tests.support.fakes.clock import FakeClock
from tests.unit.core import builders
from tests.unit.core.builders import DAY, HOUR, MINUTE, NOW, plan

TEAMS = ("billing", "search", "support", "mobile", "ingest", "insights", "partner", "labs")
PARTS = ("api", "worker", "batch", "chat", "eval", "gateway", "summaries", "agent")


def name_of(number: int) -> str:
    """A name as teams give them, different for each number."""
    name = f"{TEAMS[number % 8]}-{PARTS[number // 8 % 8]}"
    return name if number < 64 else f"{name}-{number // 64 + 1}"


def digest(text: str) -> str:
    """A hash that looks like a key's."""
    return hashlib.sha256(text.encode()).hexdigest()


@dataclass(slots=True)
class Sample:
    """Targets, and how the last look at each went."""

    made: dict[str, Target] = field(default_factory=dict)
    told: dict[str, ReconcileReport] = field(default_factory=dict)

    def state(
        self,
        clock: FakeClock,
        *,
        ready: bool = True,
        key_refused: str | None = None,
        hanging: bool = False,
        paused: float = 0.0,
        instance: str = "prod",
        **more: Any,
    ) -> DaemonState:
        """The state of a daemon that has been running for nine days."""
        daemon = SimpleNamespace(workers=8, heartbeat=timedelta(seconds=15))
        sha256, targets = digest("configuration"), tuple(self.made.values())
        config = SimpleNamespace(instance=instance, sha256=sha256, targets=targets, daemon=daemon)
        table, progress, gate = (
            TargetRegistry(targets),
            ActivityTracker(clock),
            RateLimiter(clock, 60),
        )
        for name, report in self.told.items():
            table.record_report(self.made[name], report, HOUR)
        if key_refused is not None:
            gate.block_writes(key_refused)
        gate.throttle(paused)
        if hanging:
            late = ThreadActivity("worker-1", "billing-api", "openrouter.create", 0.0, -1.0)
            progress._activities[0] = late
        state = DaemonState(
            config=cast("Config", config),
            holder="rotator-7f9c-1-5d2a0c9e",
            clock=clock,
            registry=table,
            watchdog=progress,
            started_at=NOW - 9 * DAY,
            config_at=NOW - 9 * DAY,
            context=cast("Context", SimpleNamespace(fleet=Fleet(), rate_limiter=gate))
            if ready
            else None,
            heartbeat_at=clock.monotonic() - 4.0,
            resynced_at=NOW - 21 * MINUTE,
        )
        for name, value in more.items():
            setattr(state, name, value)
        return state

    def add(self, snapshot: Snapshot, at: datetime = NOW) -> None:
        """Add a target by what was observed of it."""
        chosen = plan(snapshot, at)
        self.note(snapshot, chosen, at)

    def note(self, snapshot: Snapshot, chosen: Plan, at: datetime = NOW) -> None:
        """Add a target by what was observed of it and what was planned."""
        book = snapshot.observed_ledger.ledger
        name = snapshot.target.name
        self.made[name] = snapshot.target
        failure = book.failure if book is not None else None
        self.told[name] = ReconcileReport(
            snapshot.target, at, chosen, snapshot, (), failure, chosen.wake_at
        )

    def unreachable(self, target: Target, detail: str, at: datetime = NOW) -> None:
        """Add a target that could not be observed."""
        failure = FailureRecord(Reason.UNAVAILABLE, detail, at - 25 * MINUTE, 5, at + 3 * MINUTE)
        self.made[target.name] = target
        self.told[target.name] = ReconcileReport(target, at, None, None, (), failure, at)


def healthy_snapshot(number: int, *, age: timedelta | None = None) -> Snapshot:
    """A target in order, with a predecessor in some stage or with none."""
    name = name_of(number)
    age = age if age is not None else timedelta(hours=(number * 37) % 690 + 3)
    target = Target(
        name,
        SecretRef(f"secret/apps/{name.replace('-', '/', 1)}", "OPENROUTER_API_KEY"),
        builders.policy(max_age=45 * DAY),
    )
    born = NOW - age
    served: ServedKey = builders.served(
        digest(name), minted_at=born, claimed_at=born, published_at=born, due_from=born
    )
    old = builders.retiring(
        digest(f"{name} before"), since=born, minted_at=born - 30 * DAY, secret=target.secret
    )
    retiring: tuple[RetiringKey, ...] = ()
    if age < DAY:
        retiring = (old,)
    elif age < 2 * DAY:
        used = NOW - 20 * MINUTE
        retiring = (replace(old, looked_at=NOW - 5 * MINUTE, last_used_at=used),)
    elif age < 5 * DAY:
        retiring = (replace(old, disabled_at=born + DAY + HOUR, disable_claimed=True),)
    book = builders.ledger(
        secret=target.secret,
        served=served,
        retiring=retiring,
        policy=RetirementPolicy.from_policy(target.policy),
    )
    return builders.snapshot(book, target=target, secret=builders.observed_secret())


def _with_ledger(snapshot: Snapshot, **changes: object) -> Snapshot:
    book = replace(snapshot.ledger, **changes)  # type: ignore[arg-type]
    return replace(snapshot, observed_ledger=replace(snapshot.observed_ledger, ledger=book))


def add_unhealthy_target(sample: Sample, number: int) -> None:
    """Add a target with which something is wrong; what it is goes round."""
    snapshot = healthy_snapshot(number)
    name = snapshot.target.name
    match number % 7:
        case 0:
            foreign = ForeignValue(3, builders.WRITTEN, NOW - 3 * HOUR)
            sample.add(_with_ledger(snapshot, foreign=foreign, served=None))
        case 1:
            detail = "openrouter create a key: 503 from https://openrouter.ai/api/v1/keys"
            failure = FailureRecord(
                Reason.UNAVAILABLE, detail, NOW - 2 * HOUR, 14, NOW + 9 * MINUTE
            )
            sample.add(_with_ledger(snapshot, failure=failure))
        case 2:
            old = builders.retiring(
                digest(f"{name} before"),
                since=NOW - 9 * DAY,
                looked_at=NOW - 10 * MINUTE,
                last_used_at=NOW - 12 * MINUTE,
            )
            sample.add(_with_ledger(healthy_snapshot(number, age=9 * DAY), retiring=(old,)))
        case 3:
            sample.unreachable(
                snapshot.target, "vault: read the ledger: connection refused by vault.example.com."
            )
        case 4:
            late = healthy_snapshot(number, age=47 * DAY)
            failure = FailureRecord(
                Reason.MINT_REFUSED,
                "402 Insufficient credits for this workspace",
                NOW - 2 * DAY,
                61,
                NOW + 31 * MINUTE,
            )
            sample.add(_with_ledger(late, failure=failure))
        case 5:
            chosen = plan(snapshot, NOW)
            found = Finding(Reason.WRONG_ACCOUNT, "", snapshot.ledger.served.hash)  # type: ignore[union-attr]
            sample.note(snapshot, replace(chosen, findings=(*chosen.findings, found)))
        case _:
            trouble = ObservedLedger(
                9, NOW - HOUR, None, Reason.LEDGER_UNREADABLE, "line 1: not a JSON document"
            )
            sample.add(replace(snapshot, observed_ledger=trouble))


def fleet(count: int, *, bad: int = 0, busy: bool = False) -> Sample:
    """A fleet of so many targets, of which some are wrong."""
    sample = Sample()
    for number in range(count):
        if number < bad:
            add_unhealthy_target(sample, number)
        elif busy and number % 11 == 10:
            hold = Hold(Reason.HELD, "waiting for the vendor", "ana@ops-1", NOW - 4 * DAY)
            sample.add(_with_ledger(healthy_snapshot(number), hold=hold))
        else:
            sample.add(healthy_snapshot(number))
    return sample


class Sink:
    """An audit sink that takes everything, until it is told not to."""

    def __init__(self) -> None:
        self.broken: Exception | None = None

    def append(self, event: object) -> str:
        if self.broken is not None:
            raise self.broken
        return "0" * 64

    def check(self) -> None:
        self.append(None)

    def head(self) -> AuditHead:
        return AuditHead("", "0" * 64)

    def unsettled(self) -> tuple[()]:
        return ()


def sample_recorder(clock: FakeClock, sink: Sink | None = None) -> AuditRecorder:
    """A recorder that has heard a day's work."""
    trail = AuditRecorder(sink or Sink(), clock)
    done: Any = {"phase": Phase.OUTCOME, "result": Result.DONE}
    start = ProcessStart(
        op="a/start", version="1.0.0", holder="rotator-7f9c-1-5d2a0c9e", mode="run",
        config_sha256=digest("configuration"), **done,
    )  # fmt: skip
    trail.append(start)
    trail.append(Resync(op="b/resync", keys=57, served=30, orphans=0, foreign=2, **done))
    for number in range(3):
        name, key = name_of(number), digest(name_of(number))
        about: Any = {"target": name, "key_hash": key, "reason": "every"}
        trail.append(LedgerChange(op="c/claim", change="claim", base_version=4, **about, **done))
        trail.append(KeyCreate(op="c/mint", key_name="prod", **about, **done))
        trail.append(
            SecretPublish(op="c/p", path="secret/a", field="K", base_version=3, **about, **done)
        )
        trail.append(LedgerChange(op="c/pr", change="promote", base_version=5, **about, **done))
    trail.append(
        KeyDisable(
            op="d/d", phase=Phase.OUTCOME, result=Result.FAILED, target=name_of(1),
            key_hash=digest("x"), error="503 from OpenRouter",
        )
    )  # fmt: skip
    trail.append(
        TargetAttention(
            op="e/attention", phase=Phase.OUTCOME, result=Result.FOUND, target=name_of(0),
            reason="foreign_value", detail="The field holds a value that no key explains.",
        )
    )  # fmt: skip
    return trail


def app(
    sample: Sample, clock: FakeClock, *, host: str = "127.0.0.1", page: bool = True, **state: Any
) -> WebApp:
    """What serves a sample, with some values of the state set."""
    return WebApp(sample.state(clock, **state), sample_recorder(clock), host=host, page=page)
