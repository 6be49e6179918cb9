"""Seeded lives of the whole program: several replicas, faults at port calls, people's hands.

`make simulate SEEDS=… FIRST=…` runs more of them.
"""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from rotator.core.planner import plan as planning
from rotator.core.target import KeySettings
from rotator.events import KeyCreate, Result
from tests.simulation.campaign import ENOUGH_FOR_ALL, Totals, lived, run
from tests.simulation.scenario import CELLS, CONDITIONS, Trouble, scenario
from tests.support.paths import ROOT
from tests.support.tiers import FULL
from tests.unit.engine.invariants import BrokenPromiseError
from tests.unit.engine.mutants import BUGS

pytestmark = pytest.mark.slow

SEEDS = 1000 if FULL else 100

FEW = 25
"""How many of some 570 combinations of step and fault chance may leave out in 1,000 runs."""

DIGESTS = """
import logging
from tests.simulation.campaign import lived
from tests.simulation.scenario import scenario
logging.disable(logging.CRITICAL)
print([lived(scenario(seed))[0].digest() for seed in range(3)])
"""


@pytest.fixture(scope="module")
def totals() -> Totals:
    """The result of all runs."""
    return run(range(1, SEEDS + 1), workers=(os.cpu_count() or 1) if FULL else 1)


@pytest.mark.timeout(1200)  # the first test waits for all runs
def test_no_seed_breaks_a_promise_and_all_come_to_rest(totals: Totals) -> None:
    assert totals.failures == [], "\n\n".join(totals.failures)
    assert totals.seeds == SEEDS


def test_lives_are_full_of_calls_rotations_and_faults(totals: Totals) -> None:
    assert totals.calls / totals.seeds >= 150
    assert totals.rotations / totals.seeds >= 3
    assert totals.struck / totals.seeds >= 2


@pytest.mark.full
def test_a_thousand_runs_inject_nearly_every_fault_at_every_step(totals: Totals) -> None:
    assert len(totals.empty()) <= FEW


def test_a_run_fails_where_a_seed_failed_or_enough_seeds_left_a_cell_empty() -> None:
    full = Totals(seeds=ENOUGH_FOR_ALL)
    full.hits.update(CELLS)
    full.conditions.update(what for _, what in CONDITIONS)
    assert full.passed()
    full.failures.append("seed 7: a promise was broken")
    assert not full.passed()
    assert not Totals(seeds=ENOUGH_FOR_ALL).passed()
    assert Totals(seeds=ENOUGH_FOR_ALL - 1).passed()


def test_one_seed_gives_one_history_whatever_the_hash_seed() -> None:
    histories = {
        subprocess.run(
            [sys.executable, "-c", DIGESTS],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2", "random")
    }
    assert len(histories) == 1


def test_two_seeds_give_two_histories() -> None:
    assert lived(scenario(1))[0].digest() != lived(scenario(2))[0].digest()


def test_consumers_may_spend_more_than_once_after_the_look_that_a_new_limit_comes_from() -> None:
    spends = Trouble("hand", "spend", "openrouter.create", 2)
    life = scenario(1)
    key = KeySettings(limit=20.0)
    targets = tuple(replace(each, key=key) for each in life.targets)
    for times in (1, 2, 3):
        sim, broken = lived(replace(life, targets=targets, troubles=(spends,) * times))
        assert broken is None
        assert sum(map(len, sim.judge.spent.values())) == times


SEEN = {
    "publish without check-and-set": 27,
    "ledger write without check-and-set": 0,
    "promote before publish": 0,
    "delete without disable": 0,
    "create sent again on an unknown answer": 0,
    "grace counted from the mint": 0,
    "intent after the act": 0,
    "no read before a disable": 92,
    "no quarantine": 0,
    "no adoption of orphans": 0,
    "no proof that a new key works": 96,
    "resumed without a look at the settings": 20,
}
"""Planted bugs that the simulator finds by itself, each with a seed that is tried first.

If a change makes that seed miss the bug, the test searches for another one, which only takes longer.
"""


@pytest.mark.parametrize("name", SEEN)
def test_some_seed_comes_upon_a_planted_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planning, "assert_invariants", lambda *_: None)
    BUGS[name].plant(monkeypatch)
    errors = (lived(scenario(seed))[1] for seed in (SEEN[name], *range(200)))
    assert any(isinstance(each, BrokenPromiseError) for each in errors)


def test_a_late_create_is_not_compared_with_a_key_that_was_pasted_after_the_secret_was_read() -> (
    None
):
    """The new key has no limit, but it is deleted without ever replacing the pasted key."""
    sim, broken = lived(scenario(1798279251922))
    assert broken is None
    (created,) = [
        event
        for _, event in sim.trail.lines
        if isinstance(event, KeyCreate) and event.result is Result.UNKNOWN
    ]
    assert sim.account.deleted
    assert created.key_name not in {key.name for key in sim.account.keys.values()}
    assert sim.judge.serving["app0"] in sim.judge.strangers
