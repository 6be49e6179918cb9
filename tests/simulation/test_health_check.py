"""`rotator check` fails exactly if an active target's applications are rejected.

A value that is not a key of the account counts as rejected, because only an operator can know
whether it works elsewhere. The check is compared with the true state at several moments of
simulation runs, regardless of what is in progress.
"""

from collections import Counter
from datetime import timedelta
from pathlib import Path

import pytest

from rotator.config import parse
from rotator.core.model.snapshot import PlannerSettings, ProcessIdentity
from rotator.core.reasons import TargetState
from rotator.core.target import AccessState
from rotator.engine.context import Context
from rotator.engine.fleet import Fleet
from rotator.engine.rate_limiter import RateLimiter
from rotator.services.health_check.served_keys import check_served_keys
from rotator.services.status.observation import check_targets
from tests.simulation.run import INSTALLATION, Simulation
from tests.simulation.scenario import generate_scenario
from tests.support.clock import ManualClock
from tests.support.fakes.audit import FakeAudit
from tests.support.fakes.faults import Faults
from tests.support.fakes.issuer import FakeIssuer
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.support.samples.config import MINIMAL

pytestmark = pytest.mark.slow

RUNS = 50
CHECKS_PER_RUN = 10
"""The number of comparisons in each simulation run."""

CONFIG = parse(f"{MINIMAL}[daemon]\nworkers = 1\n".encode(), Path("config.toml"))


def read_only_context(sim: Simulation) -> Context:
    """Return the context of a read-only command, which the injected faults do not affect."""
    clock = ManualClock(sim.scheduler.now(), seconds=1e6)
    faults = Faults(clock.now, clock.sleep)
    return Context(
        clock=clock,
        issuer=FakeIssuer(sim.account, faults),
        secrets=FakeSecrets(sim.vault, faults),
        ledgers=FakeLedgers(sim.vault, faults),
        audit=FakeAudit(sim.trail, faults, "nobody"),
        identity=ProcessIdentity("sim", INSTALLATION, "nobody"),
        settings=PlannerSettings(sim.scenario.claim_timeout, timedelta(days=7), 3),
        rate_limiter=RateLimiter(clock, 60),
        new_id=lambda: "0" * 16,
        fleet=Fleet.for_targets(sim.targets),
    )


def compare(sim: Simulation) -> str:
    """Assert that the check matches the true state, and return a label for the outcome."""
    context = read_only_context(sim)
    overview = check_targets(context, CONFIG, sim.targets)
    failed = [check for check in check_served_keys(context, overview) if not check.ok]
    refused = []
    for row in overview.rows:
        name, served = row.target.name, sim.checker.served_hash(row.target.secret.path)
        if row.target.access is not AccessState.ACTIVE or row.state is TargetState.NEW:
            continue
        if (
            row.state is TargetState.UNREADABLE
            and served is not None
            and served not in sim.account.keys
        ):
            continue  # without a ledger, the value counts as foreign
        if served is None or not sim.account.accepts(served):
            refused.append(name)
    assert bool(failed) is bool(refused), (
        f"seed {sim.scenario.seed}, {sim.scheduler.elapsed:.0f} s: refused: {refused}, check: {failed}, "
        f"{[(target_row.target.name, str(target_row.state)) for target_row in overview.rows]}"
    )
    return "red" if refused else "well"


@pytest.mark.full
def test_the_check_fails_exactly_if_an_application_is_rejected() -> None:
    counts: Counter[str] = Counter()
    for seed in range(1, RUNS + 1):
        scenario = generate_scenario(seed)
        sim = Simulation(scenario)
        for number in range(CHECKS_PER_RUN):
            at = scenario.duration * (number + 1) / (CHECKS_PER_RUN + 1)
            sim.scheduler.schedule(at, lambda sim=sim: counts.update([compare(sim)]))  # type: ignore[misc]
        try:
            sim.run()
        finally:
            sim.scheduler.shutdown()
    print(counts)
    assert counts.total() == RUNS * CHECKS_PER_RUN
    assert counts["red"] > RUNS / 10
