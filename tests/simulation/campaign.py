"""Runs many seeds in parallel, shrinks the failing scenarios, and reports fault coverage."""

import multiprocessing
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest

from rotator.core.ledger.codec import decode_ledger
from rotator.core.ledger.model import Ledger
from rotator.engine.observation import ledgers
from tests.simulation.logs import checked_logging
from tests.simulation.run import Simulation
from tests.simulation.scenario import (
    ALL_CELLS,
    ALL_CONDITIONS,
    ALL_STEPS,
    FAULTS,
    Scenario,
    generate_scenario,
    is_applicable,
)
from tests.support.engine import invariants
from tests.support.engine.invariants import BrokenInvariantError

BATCH_SIZE = 25
"""The number of seeds that a worker receives at a time."""

MAX_SHRUNK_PER_BATCH = 2
"""How many failures of a batch are shrunk and reported in full. The others are only listed."""

MAX_FAILURES = 200
"""A campaign stops early after this many failures."""

FULL_COVERAGE_SEEDS = 10_000
"""A campaign with at least this many seeds fails if a cell of the coverage table is empty."""

MAX_LISTED_CELLS = 40
"""The most empty cells that are listed by name. A few seeds leave nearly all cells empty."""

_HISTORY_LINES = 60

_VARIABLE_PARTS = re.compile(r"\b[0-9a-f]{8}\b|\d+|: .*")
"""The variable parts of a failure message: hashes, numbers, and anything after a colon."""


@dataclass
class Totals:
    """The combined results of several simulation runs.

    Attributes:
        seeds: the number of runs.
        calls: the number of port calls.
        rotations: the number of published keys, not counting each target's first key.
        injected: the number of injections that were triggered.
        reconciles: the number of reconciles.
        max_reconciles: the most reconciles that any target needed to converge.
        key_days: the simulated days, summed over all targets.
        seconds: the wall-clock time.
        cpu: the CPU time in seconds.
        hits: how often each fault was injected at each step.
        conditions: how often each condition had an effect, by name.
        fleets: the number of runs, by number of replicas.
        failures: the reports of the failing seeds.
    """

    seeds: int = 0
    calls: int = 0
    rotations: int = 0
    injected: int = 0
    reconciles: int = 0
    max_reconciles: int = 0
    key_days: float = 0.0
    seconds: float = 0.0
    cpu: float = 0.0
    hits: Counter[tuple[str, str]] = field(default_factory=Counter)
    conditions: Counter[str] = field(default_factory=Counter)
    fleets: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    _reported: int = 0

    def new_failures(self) -> list[str]:
        """Return the failures that were added since the previous call."""
        start, self._reported = self._reported, len(self.failures)
        return self.failures[start:]

    def add_run(self, sim: Simulation) -> None:
        """Add the results of one run."""
        self.seeds += 1
        self.calls += sim.calls
        self.injected += sim.injected
        self.reconciles += sim.reconciles.total()
        self.max_reconciles = max(self.max_reconciles, sim.max_reconciles)
        self.rotations += sim.rotations()
        self.key_days += sim.scheduler.elapsed * len(sim.scenario.targets) / 86400
        self.hits.update(sim.hits)
        self.conditions.update(sim.conditions, last_key_deleted=sim.checker.deleted_last_keys)
        self.fleets[_fleet_label(sim.scenario)] += 1

    def add(self, other: Totals) -> None:
        """Add the results of another batch."""
        self.seeds += other.seeds
        self.calls += other.calls
        self.injected += other.injected
        self.reconciles += other.reconciles
        self.max_reconciles = max(self.max_reconciles, other.max_reconciles)
        self.rotations += other.rotations
        self.key_days += other.key_days
        self.cpu += other.cpu
        self.hits.update(other.hits)
        self.conditions.update(other.conditions)
        self.fleets.update(other.fleets)
        self.failures += other.failures

    def empty_cells(self) -> list[str]:
        """Return the cells of the coverage table and the conditions that never occurred."""
        cells = [f"{step}: {fault}" for step, fault in ALL_CELLS if not self.hits[step, fault]]
        return cells + [name for _, name in ALL_CONDITIONS if not self.conditions[name]]

    def passed(self) -> bool:
        """Return whether no seed failed and, in a large campaign, the coverage is complete."""
        return not self.failures and (self.seeds < FULL_COVERAGE_SEEDS or not self.empty_cells())


def run(
    seeds: range, *, workers: int = 1, progress: Callable[[Totals, int], None] = lambda *_: None
) -> Totals:
    """Run the seeds, and shrink the scenarios that fail.

    Args:
        seeds: the seeds to run.
        workers: the number of worker processes.
        progress: called after each batch with the totals so far and the number of seeds left.
    """
    totals, started = Totals(), time.monotonic()
    for batch_totals in _run_batches(seeds, workers):
        totals.add(batch_totals)
        totals.seconds = time.monotonic() - started
        progress(totals, len(seeds) - totals.seeds)
        if len(totals.failures) >= MAX_FAILURES:
            break
    return totals


def _run_batches(seeds: range, workers: int) -> Iterator[Totals]:
    """Yield the results of each batch, in the order of the seeds."""
    batches = [seeds[first : first + BATCH_SIZE] for first in range(0, len(seeds), BATCH_SIZE)]
    if workers == 1:
        yield from map(run_batch, batches)
        return
    with multiprocessing.get_context("spawn").Pool(workers) as pool:
        yield from pool.imap(run_batch, batches)


def run_batch(seeds: range) -> Totals:
    """Run one batch of seeds in this process."""
    totals, started = Totals(), time.process_time()
    for seed in seeds:
        sim, error = run_scenario(generate_scenario(seed))
        totals.add_run(sim)
        if error is not None:
            should_shrink = len(totals.failures) < MAX_SHRUNK_PER_BATCH
            totals.failures.append(
                failure_report(seed) if should_shrink else _format_failure(seed, error)
            )
    totals.cpu = time.process_time() - started
    return totals


def run_scenario(scenario: Scenario) -> tuple[Simulation, Exception | None]:
    """Run one scenario. Return the simulation, and the exception that ended it or None."""
    sim, decode = Simulation(scenario), _memoized_decoder()
    try:
        with pytest.MonkeyPatch.context() as patched, checked_logging(scenario.seed):
            for module in (ledgers, invariants):
                patched.setattr(module, "decode_ledger", decode)
            sim.run()
    except Exception as error:  # noqa: BLE001 - any exception is a failure, like a violation
        return sim, error
    finally:
        sim.scheduler.shutdown()
    return sim, None


def _memoized_decoder() -> Callable[..., Ledger]:
    """Return a memoized `decode_ledger`, because all processes read the same few versions."""
    cache: dict[tuple[int, bool], tuple[object, Ledger]] = {}

    def decode(document: Mapping[str, Any], *, lenient: bool = False) -> Ledger:
        cached = cache.get((id(document), lenient))
        if cached is None:  # keep the document, so that its id() is not reused
            cached = cache[id(document), lenient] = (
                document,
                decode_ledger(document, lenient=lenient),
            )
        return cached[1]

    return decode


def shrink(scenario: Scenario) -> Scenario:
    """Remove injections one at a time, as long as the scenario still fails in the same way."""
    signature = _failure_signature(run_scenario(scenario)[1])
    dropped = True
    while dropped:
        dropped = False
        for number in range(len(scenario.injections)):
            smaller = scenario.without(frozenset({number}))
            if _failure_signature(run_scenario(smaller)[1]) == signature:
                scenario, dropped = smaller, True
                break
    return scenario


def _failure_signature(error: Exception | None) -> tuple[type, str]:
    """Return a value that is equal for failures that differ only in the key or the target."""
    return type(error), _VARIABLE_PARTS.sub("", str(error))


def _format_failure(seed: int, error: Exception | None) -> str:
    """Return a failure's message, with the command that reproduces it."""
    name = "" if isinstance(error, BrokenInvariantError) else f"{type(error).__name__}: "
    return f"seed {seed}: {name}{error}\n  replay: make simulate SEEDS=1 FIRST={seed}"


def failure_report(seed: int) -> str:
    """Return a failing seed's error, its minimal injections and the end of its history."""
    minimal = shrink(generate_scenario(seed))
    sim, error = run_scenario(minimal)
    lines = [
        _format_failure(seed, error),
        *(f"  needs: {injection}" for injection in minimal.injections),
    ]
    lines += [
        f"  {at:10.1f} {actor:12} {event} {detail}".rstrip()
        for at, actor, event, detail in sim.history[-_HISTORY_LINES:]
    ]
    return "\n".join(lines)


def print_progress(totals: Totals, left: int) -> None:
    """Print new failures, and update the progress line on standard error."""
    for failure in totals.new_failures():
        print(failure, end="\n\n", flush=True)
    speed = totals.seeds / max(totals.seconds, 0.001)
    line = (
        f"\r{totals.seeds} seeds, {len(totals.failures)} failed, {speed:.1f} seeds/s, "
        f"{timedelta(seconds=round(left / speed))} left "
    )
    sys.stderr.write(line if left else line + "\n")
    sys.stderr.flush()


def format_summary(totals: Totals) -> str:
    """Return the summary of a campaign, including the coverage table."""
    seeds = max(totals.seeds, 1)
    averages = (
        f"{totals.calls / seeds:.0f} port calls, {totals.rotations / seeds:.1f} rotations, "
        f"{totals.injected / seeds:.1f} injections, {totals.reconciles / seeds:.0f} reconciles, "
        f"{1000 * totals.cpu / seeds:.0f} ms of CPU time"
    )
    took = timedelta(seconds=round(totals.seconds))
    lines = [
        f"{totals.seeds} seeds in {took}, {totals.key_days / 365.25:.1f} key-years",
        f"a seed on average: {averages}",
        f"at most {totals.max_reconciles} reconciles until a target converged",
        "",
        *coverage_table(totals.hits),
        "",
        "degradations (affected calls), operator actions and clock changes:",
        *_columns([f"{name:22}{totals.conditions[name]:7}" for _, name in ALL_CONDITIONS]),
        "",
        "runs by number of replicas:",
        *_columns([f"{fleet:22}{runs:7}" for fleet, runs in sorted(totals.fleets.items())]),
        "",
        f"empty: {_format_empty_cells(totals.empty_cells())}",
        f"{len(totals.failures)} failed",
    ]
    return "\n".join(lines)


def _format_empty_cells(empty: list[str]) -> str:
    """Return the names of the empty cells, or only their number if there are too many."""
    if len(empty) > MAX_LISTED_CELLS:
        return f"{len(empty)} of {len(ALL_CELLS) + len(ALL_CONDITIONS)}"
    return ", ".join(empty) or "none"


def coverage_table(hits: Counter[tuple[str, str]]) -> list[str]:
    """Return the coverage table: a row for each step, with "-" where a fault does not apply."""
    width = max(map(len, ALL_STEPS))
    lines = [" " * width + " " + " ".join(f"{fault[:6]:>6}" for fault in FAULTS)]
    for step in ALL_STEPS:
        cells = (str(hits[step, fault]) if is_applicable(step, fault) else "-" for fault in FAULTS)
        lines.append(f"{step:{width}} " + " ".join(f"{cell:>6}" for cell in cells))
    return lines


def _fleet_label(scenario: Scenario) -> str:
    """Return the label for a scenario's number of replicas."""
    return f"{len(scenario.skews)} side by side"


def _columns(cells: list[str]) -> list[str]:
    """Arrange the cells in three columns."""
    return ["  " + "   ".join(cells[first : first + 3]) for first in range(0, len(cells), 3)]
