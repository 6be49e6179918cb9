"""A leaked key is rejected within ten seconds of an emergency command, in any initial state.

The fake clock counts both the latency of calls and the time that the command waits.
"""

from collections.abc import Callable, Iterable
from copy import replace
from datetime import datetime, timedelta
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from rotator.adapters.audit import EmergencyAuditTrail
from rotator.core.keys.model import IssuedKey, NewKeySpec
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.target import Blackout, Target
from rotator.engine.fleet import Fleet
from rotator.engine.observation.key_owners import find_owners_for_key
from rotator.engine.operations import emergency
from rotator.engine.operations.emergency import stop_leak, with_wait_budget
from rotator.engine.operations.hold import place_hold
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import reconcile
from rotator.errors import TransientError
from rotator.ports import SecretMetadata
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS, WaitBudget
from tests.support.engine.harness import PATH, POLICY, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, nth
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.support.samples.audit_events import attention_event
from tests.unit.engine.operations.emergencies import OTHER, THIRD, WAYS

CALL_SECONDS = {"openrouter": 0.4, "vault": 0.1, "audit": 0.01}
"""A pessimistic latency for each call, in seconds."""

STATES: dict[str, Callable[[EngineHarness], object]] = {}


def state(arrange: Callable[[EngineHarness], object]) -> Callable[[EngineHarness], object]:
    """Register an initial state in which the key leaks."""
    STATES[arrange.__name__.replace("_", " ")] = arrange
    return arrange


@state
def nothing_special(harness: EngineHarness) -> None:
    del harness


@state
def openrouter_asked_for_a_pause(harness: EngineHarness) -> None:
    harness.context.rate_limiter.throttle(90_000)


@state
def the_target_is_on_hold(harness: EngineHarness) -> None:
    place_hold(operation(harness.context, harness.targets[0]), "audit week")


@state
def a_blackout(harness: EngineHarness) -> None:
    today = harness.clock.now().date()
    closed = replace(POLICY, blackouts=(Blackout(today, today + timedelta(days=9)),))
    harness.targets = (replace(harness.targets[0], policy=closed), *harness.targets[1:])


@state
def the_last_attempt_failed(harness: EngineHarness) -> None:
    harness.faults.choose = nth("openrouter.create", 1, Kind.ERROR)
    harness.run(request=OperatorRequest())


@state
def another_target_uses_the_key(harness: EngineHarness) -> None:
    harness.vault.put(OTHER, harness.vault.current(PATH) or {})
    harness.run(full=True)


@state
def the_ledger_is_lost(harness: EngineHarness) -> None:
    harness.vault.forget(f"{FakeLedgers.prefix}targets/app")
    assert harness.ledger() is None


@state
def another_target_is_missing_in_the_configuration(harness: EngineHarness) -> None:
    fleet = Fleet.for_targets(harness.targets[:1], complete=False)
    harness.process.context = replace(harness.context, fleet=fleet)


def crash_after(call: str, request: OperatorRequest) -> Callable[[EngineHarness], object]:
    def arrange(harness: EngineHarness) -> None:
        rival = harness.start_process()
        rival.faults.choose = nth(call, 1, Kind.DIE_AFTER)
        rival.run(request=request)
        assert rival.faults.hit
        harness.exempt_keys.update(harness.account.keys)
        harness.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]

    return arrange


for call in ("vault.write_ledger", "openrouter.create", "vault.write"):
    STATES[f"a process died after {call}"] = crash_after(call, OperatorRequest())


def make_unresponsive(harness: EngineHarness, silent_path: str) -> None:
    """Make the reads of one secret hang, regardless of how long the caller waits."""

    class Silent(FakeSecrets):
        def metadata(self, path: str) -> SecretMetadata:
            if path == silent_path:
                raise TransientError("vault", f"read {path}", "no answer in time")
            return super().metadata(path)

    def in_parallel(
        work: Callable[[Target], None], targets: Iterable[Target], seconds: float | None
    ) -> None:
        """Simulate worker threads that hang, while the caller waits only for its timeout."""
        for configured_target in targets:
            work(configured_target)
        harness.clock.advance(timedelta(seconds=seconds or 60.0))

    harness.clock.advance(timedelta(hours=3))
    harness.process.boot()
    secrets = Silent(harness.vault, harness.faults)
    harness.process.context = replace(harness.context, secrets=secrets, run_in_parallel=in_parallel)


@state
def another_target_does_not_answer(harness: EngineHarness) -> None:
    make_unresponsive(harness, OTHER)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", STATES)
def test_a_leaked_key_is_rejected_within_ten_seconds(name: str, way: str) -> None:
    harness = EngineHarness(targets=(target(), target("other", path=OTHER)))
    harness.vault.put(OTHER, {"OTHER": "stays"})
    harness.run(full=True)
    harness.clock.advance(timedelta(hours=1))
    leaked = harness.served_hash() or ""
    STATES[name](harness)
    harness.exempt_keys.update(harness.account.keys)

    def slow(service: str, _name: str, _acts: bool, effect: Callable[[], Any]) -> Any:
        harness.clock.advance(timedelta(seconds=CALL_SECONDS[service]))
        return effect()

    harness.faults.intercept = slow
    refused_at: list[datetime] = []
    checked = harness.faults.after_each

    def check() -> None:
        checked()
        if not refused_at and not harness.account.accepts(leaked):
            refused_at.append(harness.clock.now())

    harness.faults.after_each = check
    started = harness.clock.now()
    outcome = WAYS[way](operation(harness.context, harness.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert refused_at[0] - started <= timedelta(seconds=10)
    assert harness.account.accepts(harness.served_hash() or "")
    assert harness.account.accepts(harness.served_hash(OTHER) or "")


@pytest.mark.parametrize("way", WAYS)
def test_an_unresponsive_peer_is_waited_for_only_once_while_the_leaked_key_works(way: str) -> None:
    """Two targets serve the leaked key, and the secret of a third hangs during both rotations."""
    harness = EngineHarness(
        targets=(target(), target("other", path=OTHER), target("third", path=THIRD))
    )
    harness.vault.put(OTHER, {"OTHER": "stays"})
    harness.vault.put(THIRD, {"OTHER": "stays"})
    harness.run(full=True)
    leaked = harness.served_hash() or ""
    another_target_uses_the_key(harness)
    harness.exempt_keys.update(harness.account.keys)
    make_unresponsive(harness, THIRD)
    waits, wait = [], harness.context.run_in_parallel

    def in_parallel(
        work: Callable[[Target], None], targets: Iterable[Target], seconds: float | None
    ) -> None:
        if harness.account.accepts(leaked):
            waits.append(seconds)
        wait(work, targets, seconds)

    harness.process.context = replace(harness.context, run_in_parallel=in_parallel)
    outcome = WAYS[way](operation(harness.context, harness.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not harness.account.accepts(leaked)
    assert waits == [EMERGENCY_WAIT_SECONDS]


def after_a_full_disk(harness: EngineHarness, path: Path) -> WaitBudget:
    """Give a command an emergency's wait budget, and make its first audit write fail."""
    wait_budget = WaitBudget(harness.clock.monotonic, EMERGENCY_WAIT_SECONDS)
    trail = EmergencyAuditTrail(
        path,
        instance="test",
        clock=harness.clock,
        stream=BytesIO(),
        tell=lambda _: None,
        patience=wait_budget,
    )
    trail.append(attention_event())
    harness.process.context = replace(harness.context, wait_budget=wait_budget)
    return wait_budget


def test_the_target_that_serves_a_key_is_found_even_with_an_exhausted_wait_budget() -> None:
    """A full disk may have used up the budget, but Vault responds immediately."""
    harness = EngineHarness()
    harness.run(full=True)
    context = replace(harness.context, wait_budget=WaitBudget(harness.clock.monotonic, 0.0))
    key = IssuedKey(harness.served_hash() or "", "a name that tells of no target", disabled=False)
    assert (
        find_owners_for_key(with_wait_budget(context), harness.targets, key).find_owner(key).target
        == "app"
    )


def test_a_full_disk_and_the_claim_of_another_process_share_one_wait_budget(tmp_path: Path) -> None:
    harness = EngineHarness()
    harness.run(full=True)
    leaked = harness.served_hash() or ""
    STATES["a process died after vault.write_ledger"](harness)
    started = harness.clock.monotonic()
    after_a_full_disk(harness, tmp_path)
    outcome = stop_leak(operation(harness.context, harness.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not harness.account.accepts(leaked)
    assert 2 < harness.clock.monotonic() - started < EMERGENCY_WAIT_SECONDS + 1


@pytest.mark.parametrize("hanging", ["vault", "vault.write_ledger", "vault.write"])
def test_a_full_disk_and_a_hanging_vault_share_one_wait_budget(
    tmp_path: Path, hanging: str
) -> None:
    harness = EngineHarness()
    harness.run(full=True)
    leaked = harness.served_hash() or ""
    started = harness.clock.monotonic()
    wait_budget = after_a_full_disk(harness, tmp_path)

    def hangs(service: str, name: str, _acts: bool, effect: Callable[[], Any]) -> Any:
        if hanging not in (service, f"{service}.{name}"):
            return effect()
        with wait_budget.charge_wait(only_on_error=True):
            harness.clock.sleep(wait_budget.attempt_timeout(2.0))
            raise TransientError("vault", name, "no answer in time")

    harness.faults.intercept = hangs
    outcome = stop_leak(operation(harness.context, harness.targets[0]), leaked)
    assert outcome.verdict is ResultCode.FAILED, outcome  # `rotator leaked` then disables the key
    assert 2 < harness.clock.monotonic() - started < EMERGENCY_WAIT_SECONDS + 1


def test_a_shared_key_is_disabled_if_another_worker_has_just_rotated_the_peer(monkeypatch) -> None:
    harness = EngineHarness((target(), target("other", path=OTHER)))
    shared = harness.account.make(NewKeySpec("shared"))
    for path in (PATH, OTHER):
        harness.vault.put(path, {"OTHER": "stays", FIELD: shared.secret.reveal()})
    harness.run(full=True)
    harness.exempt_keys.add(shared.key.hash)
    app, other = harness.targets
    observe_stale_peers = emergency.observe_stale_peers

    def rotate_peer_first(*arguments):
        monkeypatch.undo()
        reconcile(harness.context, other, request=OperatorRequest(compromised=True))
        return observe_stale_peers(*arguments)

    monkeypatch.setattr(emergency, "observe_stale_peers", rotate_peer_first)
    outcome = rotate_key(operation(harness.context, app), OperatorRequest(compromised=True))
    assert (outcome.verdict, outcome.keys) == (ResultCode.ROTATED, (shared.key.hash,)), outcome
    assert not harness.account.accepts(shared.key.hash)
