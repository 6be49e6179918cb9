"""Seeded runs of two processes, with several simultaneous faults and operator actions.

Each seed chooses faults for both processes, stalls during which the other process runs, and
operator actions between and during those stalls. The actions are chosen so that the invariants must
hold without any exemption.
"""

import contextlib
import hashlib
import random
from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.engine.operations.hold import place_hold, release_hold
from rotator.engine.operations.retire import retire_keys
from rotator.errors import RotatorError
from tests.support.engine.harness import PATH, EngineHarness, Process, operation
from tests.support.engine.invariants import FIELD, BrokenInvariantError
from tests.support.fakes.faults import Kind
from tests.support.tiers import FULL

SEEDS = range(40 if FULL else 10)
SPANS = tuple(
    timedelta(seconds=seconds) for seconds in (5, 30, 120, 240, 290, 310, 600, 3600, 18000)
)
REMOVALS = ("openrouter.disable", "openrouter.delete")


class Chaos:
    """One seeded run."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.harness = EngineHarness(cache=timedelta(minutes=self.random.choice([0, 5, 30, 45])))
        self.rival = self.harness.start_process()
        self.processes = (self.harness.process, self.rival)
        self.values: dict[str, str] = {}
        self.own_field: object = None
        self.retired: set[str] = set()
        kinds = [*Kind, *[Kind.SLOW, Kind.SLOW_AFTER] * 3]
        for process, calls in ((self.harness.process, 170), (self.rival, 60)):
            count = self.random.choice([0, 1, 2, 3, 4])
            numbers = [self.random.randint(1, calls) for _ in range(count)]
            process.faults.plan = {number: self.random.choice(kinds) for number in numbers}
            process.faults.late_by = self.random.choice(SPANS)
            process.faults.very_late_by = self.random.choice(SPANS)
            process.faults.after_each = self.check
        self.harness.late.after_each = self.check
        self.harness.faults.sleep = self.stall
        self.harness.account.on_disable = self.before_disable

    def check(self) -> None:
        """Check the invariants, and that a field that operators write keeps its value."""
        data = self.harness.vault.current(PATH) or {}
        if (value := data.get(FIELD)) is not None:
            self.values[hashlib.sha256(value.encode()).hexdigest()] = value
        self.harness.checker.check()
        if data.get("OWN") != self.own_field:
            raise BrokenInvariantError("a field that a person wrote was changed back")

    def before_disable(self, key_hash: str) -> None:
        """Check a disable, unless an operator retired the key and it is not served."""
        served = self.harness.served_hash() == key_hash
        if key_hash not in self.retired or served:
            self.harness.checker._before_disable(key_hash)

    def stall(self, seconds: float) -> None:
        """Stall the first process. The other process may run in the meantime."""
        span = self.random.choice(SPANS)
        if self.random.random() < 0.3:
            self.operator_action(paused=True)
        if self.random.random() < 0.15:
            self.harness.clock.advance(span)
        else:
            self.rival.run_for(span)
        if self.random.random() < 0.3:
            self.operator_action(paused=True)
        if self.random.random() < 0.7:
            self.rival.run(full=self.random.random() < 0.3)

    def operator_action(self, *, paused: bool = False) -> None:
        """Perform an operator action, unless a removal or a delayed write is in flight.

        OpenRouter has no conditional requests, so rotator could not prevent such a race.
        """
        removing = any(
            process.faults.calls[-1:] in ([REMOVALS[0]], [REMOVALS[1]])
            for process in self.processes
        )
        action = self.random.choice(
            ["paste", "paste", "field", "command", "forget", "rotate", "back"]
        )
        if self.harness.late.effects or (paused and removing):
            return
        data = self.harness.vault.current(PATH) or {}
        if action == "paste" and (value := self.known_value()) is not None:
            self.harness.vault.put(PATH, {**data, FIELD: value})
        elif action == "field":
            self.own_field = self.random.random()
            self.harness.vault.put(PATH, {**data, "OWN": self.own_field})
        elif action == "command":
            with contextlib.suppress(RotatorError):
                self.command()
        elif action == "forget" and not paused:
            self.harness.vault.forget("state/targets/app")
        elif action == "rotate":
            self.harness.start_process("asked").run(request=OperatorRequest())
        elif action == "back" and (key := self.retiring_key()) is not None:
            cli_process = self.harness.start_process("asked")
            cli_process.faults.plan = {self.random.randint(1, 60): self.random.choice(list(Kind))}
            cli_process.run(request=OperatorRequest(rollback=RollbackSelection(key)))

    def retiring_key(self) -> str | None:
        """Return a random retiring key to roll back to, in any stage, or None."""
        ledger = self.harness.ledger()
        hashes = [entry.hash for entry in ledger.retiring] if ledger is not None else []
        return self.random.choice(hashes) if hashes else None

    def known_value(self) -> str | None:
        """Return the value of a key that was served before and still works, if there is one."""
        keys = self.harness.account.keys
        candidates = [
            value
            for key_hash, value in self.values.items()
            if key_hash in keys
            and not keys[key_hash].disabled
            and key_hash != self.harness.served_hash()
        ]
        return self.random.choice(candidates) if candidates else None

    def command(self) -> None:
        """Run `hold`, `release` or `retire`, chosen at random."""
        context, target = self.harness.start_process("operator").context, self.harness.targets[0]
        match self.random.choice(["hold", "release", "retire"]):
            case "hold":
                place_hold(operation(context, target), "chaos")
            case "release":
                release_hold(operation(context, target))
            case _:
                self.retired |= set(retire_keys(operation(context, target), None).keys)

    def run(self) -> None:
        """Run with faults, and then without faults until steady state."""
        ends = self.harness.clock.now() + timedelta(hours=20)
        while self.harness.clock.now() < ends:
            process: Process = self.random.choices(self.processes, [3, 1])[0]
            process.run_for(timedelta(minutes=self.random.choice([1, 20, 60, 240])))
            if self.random.random() < 0.25:
                self.operator_action()
        for replica in self.processes:
            replica.faults.plan = {}
        self.harness.run(full=True)
        release_hold(operation(self.harness.context, self.harness.targets[0]))
        self.harness.run_for(timedelta(hours=40))
        self.retire_what_was_never_used()
        self.harness.converge()

    def retire_what_was_never_used(self) -> None:
        """Retire the keys that were never used, which otherwise wait for evidence of draining."""
        ledger = self.harness.ledger()
        for entry in ledger.retiring if ledger is not None else ():
            if entry.hash not in self.harness.checker.last_served:
                self.retired |= set(
                    retire_keys(
                        operation(self.harness.context, self.harness.targets[0]), entry.hash
                    ).keys
                )


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_no_combination_of_faults_and_operator_actions_violates_an_invariant(seed: int) -> None:
    chaos = Chaos(seed)
    chaos.run()
    assert chaos.harness.account.minted > 0
    assert chaos.harness.account.accepts(chaos.harness.served_hash() or "")
