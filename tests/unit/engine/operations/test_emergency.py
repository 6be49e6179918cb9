"""A leaked key is rejected within ten seconds of an emergency command, in any initial state.

The fake clock counts both the latency of calls and the time that the command waits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from rotator.adapters.audit import EmergencyAuditTrail
from rotator.core.keys.model import IssuedKey
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.target import Blackout, Target
from rotator.engine.fleet import Fleet
from rotator.engine.observation.key_owners import find_owners_for_key
from rotator.engine.operations.emergency import stop_leak, with_wait_budget
from rotator.engine.operations.hold import place_hold
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.rotate import rotate_key
from rotator.errors import TransientError
from rotator.ports import SecretMetadata
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS, WaitBudget
from tests.integration.adapters.audit.samples import attention_event
from tests.support.fakes.faults import Kind, nth
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target

OTHER, THIRD = "secret/other", "secret/third"
TAKES = {"openrouter": 0.4, "vault": 0.1, "audit": 0.01}
"""Seconds for each call, on a bad day."""

STATES: dict[str, Callable[[Lab], object]] = {}


def state(arrange: Callable[[Lab], object]) -> Callable[[Lab], object]:
    """Add a state in which the key may leak."""
    STATES[arrange.__name__.replace("_", " ")] = arrange
    return arrange


@state
def nothing_special(lab: Lab) -> None:
    del lab


@state
def openrouter_asked_for_a_pause(lab: Lab) -> None:
    lab.context.rate_limiter.throttle(90_000)


@state
def the_target_is_on_hold(lab: Lab) -> None:
    place_hold(operation(lab.context, lab.targets[0]), "audit week")


@state
def a_blackout(lab: Lab) -> None:
    today = lab.clock.now().date()
    closed = replace(POLICY, blackouts=(Blackout(today, today + timedelta(days=9)),))
    lab.targets = (replace(lab.targets[0], policy=closed), *lab.targets[1:])


@state
def the_last_attempt_failed(lab: Lab) -> None:
    lab.faults.choose = nth("openrouter.create", 1, Kind.ERROR)
    lab.run(demand=OperatorRequest())


@state
def another_target_uses_the_key(lab: Lab) -> None:
    lab.vault.put(OTHER, lab.vault.current(PATH) or {})
    lab.run(full=True)


@state
def the_ledger_is_lost(lab: Lab) -> None:
    lab.vault.forget(f"{FakeLedgers.prefix}targets/app")
    assert lab.ledger() is None


@state
def another_target_is_missing_in_the_configuration(lab: Lab) -> None:
    fleet = Fleet.for_targets(lab.targets[:1], complete=False)
    lab.process.context = replace(lab.context, fleet=fleet)


def died(call: str, demand: OperatorRequest) -> Callable[[Lab], object]:
    def arrange(lab: Lab) -> None:
        rival = lab.another()
        rival.faults.choose = nth(call, 1, Kind.DIE_AFTER)
        rival.run(demand=demand)
        assert rival.faults.hit
        lab.excused.update(lab.account.keys)
        lab.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]

    return arrange


for call in ("vault.write_ledger", "openrouter.create", "vault.write"):
    STATES[f"a process died after {call}"] = died(call, OperatorRequest())


def silent(lab: Lab, silent_path: str) -> None:
    """Let one target not answer, however long somebody waits for it."""

    class Silent(FakeSecrets):
        def metadata(self, path: str) -> SecretMetadata:
            if path == silent_path:
                raise TransientError("vault", f"read {path}", "no answer in time")
            return super().metadata(path)

    def in_parallel(
        work: Callable[[Target], None], targets: Iterable[Target], seconds: float | None
    ) -> None:
        """Threads wait for the answer, and nobody waits longer for them than asked."""
        for each in targets:
            work(each)
        lab.clock.advance(timedelta(seconds=seconds or 60.0))

    lab.clock.advance(timedelta(hours=3))
    lab.process.boot()
    secrets = Silent(lab.vault, lab.faults)
    lab.process.context = replace(lab.context, secrets=secrets, run_in_parallel=in_parallel)


@state
def another_target_does_not_answer(lab: Lab) -> None:
    silent(lab, OTHER)


WAYS: dict[str, Callable[[Operation, str], Outcome]] = {
    "any key leaked": lambda command, _: rotate_key(command, OperatorRequest(compromised=True)),
    "this key leaked": stop_leak,
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", STATES)
def test_a_leaked_key_is_rejected_within_ten_seconds(name: str, way: str) -> None:
    lab = Lab(targets=(target(), target("other", path=OTHER)))
    lab.vault.put(OTHER, {"OTHER": "stays"})
    lab.run(full=True)
    lab.clock.advance(timedelta(hours=1))
    leaked = lab.served_hash() or ""
    STATES[name](lab)
    lab.excused.update(lab.account.keys)

    def slow(service: str, _name: str, _acts: bool, effect: Callable[[], Any]) -> Any:
        lab.clock.advance(timedelta(seconds=TAKES[service]))
        return effect()

    lab.faults.intercept = slow
    refused_at: list[datetime] = []
    checked = lab.faults.after_each

    def check() -> None:
        checked()
        if not refused_at and not lab.account.accepts(leaked):
            refused_at.append(lab.clock.now())

    lab.faults.after_each = check
    began = lab.clock.now()
    outcome = WAYS[way](operation(lab.context, lab.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert refused_at[0] - began <= timedelta(seconds=10)
    assert lab.account.accepts(lab.served_hash() or "")
    assert lab.account.accepts(lab.served_hash(OTHER) or "")


@pytest.mark.parametrize("way", WAYS)
def test_an_unresponsive_peer_is_waited_for_only_once_while_the_leaked_key_works(way: str) -> None:
    """Two targets use the key, and a third does not answer, whichever of them is replaced."""
    lab = Lab(targets=(target(), target("other", path=OTHER), target("third", path=THIRD)))
    lab.vault.put(OTHER, {"OTHER": "stays"})
    lab.vault.put(THIRD, {"OTHER": "stays"})
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    another_target_uses_the_key(lab)
    lab.excused.update(lab.account.keys)
    silent(lab, THIRD)
    waits, wait = [], lab.context.run_in_parallel

    def in_parallel(
        work: Callable[[Target], None], targets: Iterable[Target], seconds: float | None
    ) -> None:
        if lab.account.accepts(leaked):
            waits.append(seconds)
        wait(work, targets, seconds)

    lab.process.context = replace(lab.context, run_in_parallel=in_parallel)
    outcome = WAYS[way](operation(lab.context, lab.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not lab.account.accepts(leaked)
    assert waits == [EMERGENCY_WAIT_SECONDS]


def after_a_full_disk(lab: Lab, path: Path) -> WaitBudget:
    """Give a command the patience of an emergency, and let its first event meet a file that fails."""
    patience = WaitBudget(lab.clock.monotonic, EMERGENCY_WAIT_SECONDS)
    trail = EmergencyAuditTrail(
        path,
        instance="test",
        clock=lab.clock,
        stream=BytesIO(),
        tell=lambda _: None,
        patience=patience,
    )
    trail.append(attention_event())
    lab.process.context = replace(lab.context, wait_budget=patience)
    return patience


def test_the_target_that_serves_a_key_is_found_even_with_an_exhausted_wait_budget() -> None:
    """A full disk may have taken all of it, but Vault answers at once."""
    lab = Lab()
    lab.run(full=True)
    context = replace(lab.context, wait_budget=WaitBudget(lab.clock.monotonic, 0.0))
    key = IssuedKey(lab.served_hash() or "", "a name that tells of no target", disabled=False)
    assert (
        find_owners_for_key(with_wait_budget(context), lab.targets, key).find_owner(key).target
        == "app"
    )


def test_a_full_disk_and_the_claim_of_another_process_share_one_wait_budget(tmp_path: Path) -> None:
    lab = Lab()
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    STATES["a process died after vault.write_ledger"](lab)
    began = lab.clock.monotonic()
    after_a_full_disk(lab, tmp_path)
    outcome = stop_leak(operation(lab.context, lab.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not lab.account.accepts(leaked)
    assert 2 < lab.clock.monotonic() - began < EMERGENCY_WAIT_SECONDS + 1


@pytest.mark.parametrize("hanging", ["vault", "vault.write_ledger", "vault.write"])
def test_a_full_disk_and_a_hanging_vault_share_one_wait_budget(
    tmp_path: Path, hanging: str
) -> None:
    lab = Lab()
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    began = lab.clock.monotonic()
    patience = after_a_full_disk(lab, tmp_path)

    def hangs(service: str, name: str, _acts: bool, effect: Callable[[], Any]) -> Any:
        if hanging not in (service, f"{service}.{name}"):
            return effect()
        with patience.charge_wait(only_on_error=True):
            lab.clock.sleep(patience.attempt_timeout(2.0))
            raise TransientError("vault", name, "no answer in time")

    lab.faults.intercept = hangs
    outcome = stop_leak(operation(lab.context, lab.targets[0]), leaked)
    assert outcome.verdict is ResultCode.FAILED, outcome  # `rotator leaked` disables the key then
    assert 2 < lab.clock.monotonic() - began < EMERGENCY_WAIT_SECONDS + 1
