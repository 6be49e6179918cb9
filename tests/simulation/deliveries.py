"""What happens around a simulated delivery: deployments, missing files and operators' commands."""

import contextlib
import random
from typing import TYPE_CHECKING

from rotator.core.model.outcome import Outcome
from rotator.core.target import AccessState, Target
from rotator.engine.operations.deliver import deliver_key, finish_emergency
from rotator.engine.operations.operation import Operation
from rotator.engine.resync import resync
from rotator.errors import RotatorError
from tests.simulation.scenario import Injection

if TYPE_CHECKING:
    from tests.simulation.run import Simulation

EMERGENCY_DELIVERY_TIMEOUT_SECONDS = 15.0


def perform(sim: Simulation, injection: Injection, target: Target, rng: random.Random) -> bool:
    """Perform one of `DELIVERY_ACTIONS`. Return False if there was nothing to apply it to."""
    match injection.name:
        case "deliver" if target in sim.targets:
            sim.command(target, deliver_key)
        case "run_without_target":
            others = tuple(other for other in sim.targets if other.name != target.name)
            names = frozenset(other.name for other in others)
            sim.command(target, lambda command: resync(command.context, others), file=names)
        case "deploy_old_key" if target.files:
            return _deploy_old_key(sim, target, rng)
        case "deploy_on_restart" if target.files:
            _deploy_on_restart(sim, target, rng, injection.seconds)
        case "hide_file" if target.files:
            path = rng.choice(target.files)
            sim.applications.unreadable.add(path)
            sim.scheduler.schedule(
                injection.seconds, lambda: sim.applications.unreadable.discard(path)
            )
        case _:
            return False
    return True


def _deploy_old_key(sim: Simulation, target: Target, rng: random.Random) -> bool:
    """Write an earlier key into one of the files: the latest, the imported one, or any other."""
    served = sim.checker.serving[target.name]
    keys = [
        value
        for key_hash, value in sim.checker.values[target.secret.path].items()
        if key_hash != served and value.startswith("sk-or-")
    ]
    if keys:
        key = rng.choice((keys[-1], keys[-1], keys[0], rng.choice(keys)))
        sim.delivery.deploy(rng.choice(target.files), key)
    return bool(keys)


def _deploy_on_restart(sim: Simulation, target: Target, rng: random.Random, seconds: float) -> None:
    """For a while, make the restart hook a deployment that writes an old key back."""
    until = sim.scheduler.elapsed + seconds

    def on_restart(name: str) -> None:
        if name == target.name and sim.scheduler.elapsed < until:
            _deploy_old_key(sim, target, rng)

    sim.applications.on_restart = on_restart


def deliver_after_emergency(sim: Simulation, command: Operation, outcome: Outcome) -> None:
    """Deliver the keys that an emergency has published, as its command does afterwards."""
    for published in (*outcome.elsewhere, outcome):
        if published.new is not None:
            operation = Operation.start(
                command.context,
                sim.checker.all_targets[published.name],
                operator=command.operator,
                timeout=EMERGENCY_DELIVERY_TIMEOUT_SECONDS,
            )
            with contextlib.suppress(RotatorError):
                finish_emergency(operation, published)


def repair_unknown_keys(sim: Simulation, target: Target) -> None:
    """Copy the served key into each file whose key the ledger does not know, as rotator advises."""
    ledger = sim.checker.readable_ledger(target.name)
    served = sim.checker.serving[target.name]
    if ledger is None or served is None or target.access is not AccessState.ACTIVE:
        return
    old_keys = (*ledger.retiring, *ledger.deleted)
    known = {served, *(key.value_sha256 for key in old_keys if not key.never_served)}
    for path in target.files:
        if known.isdisjoint(sim.applications.keys_in(path)):
            sim.delivery.deploy(path, sim.checker.values[target.secret.path][served])
