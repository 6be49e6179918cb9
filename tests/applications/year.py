"""A seeded year of changing applications: ``python -m tests.applications.year SEEDS FIRST``."""

import sys
from collections import Counter
from datetime import timedelta
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.applications.invariants import Checker
from tests.applications.model import START, Setup, Traffic, open_machine
from tests.applications.owner import Owner

YEAR = timedelta(days=365)
_FREQUENT_RUNS = (*[1.1] * 6, 18, *[1.1] * 3)
"""Hours between runs that exceed a failing command's quick attempts, and then outlast an outage."""


def live_through_year(seed: int, home: Path) -> dict[str, str]:
    """Return each violated invariant, with the events that led to its first violation.

    To save time, the schedule runs only every few days. It sometimes runs hourly while a hook fails.
    With an even seed, `last_used_at` ignores free requests, and one application makes only those.
    """
    random = Random(seed)
    with open_machine(home, seed) as machine:
        checker = Checker(machine)
        owner = Owner(machine, checker, random)
        owner.install(Setup.LIMITED, Traffic.BUSY)
        setups = (Setup.SHARED, Setup.SHARED, Setup.PUSHED)
        traffics = random.sample(list(Traffic), 3)
        if seed % 2 == 0:
            machine.account.deviations.last_used_at_ignores_free_calls = True
            if Traffic.FREE not in traffics:
                traffics[random.randrange(3)] = Traffic.FREE
        for setup, traffic in zip(setups, traffics, strict=True):
            owner.install(setup, traffic)
        checker.follow_keys(owner.applications)
        intervals: list[float] = []
        while machine.clock() < START + YEAR:
            if not intervals and owner.act():
                is_failing = any(app.change in ("broken", "flaky") for app in owner.applications)
                if is_failing and random.random() < 0.3:
                    intervals = list(_FREQUENT_RUNS)
            checker.follow_keys(owner.applications)
            hours = intervals.pop(0) if intervals else random.uniform(48, 260)
            for _ in range(2):
                machine.pass_time(timedelta(hours=hours / 2), owner.applications)
            checker.run_and_check(owner.applications)
        return checker.violations


def main(seeds: int = 10, first: int = 1) -> int:
    """Run the seeds, and print each violation and how many seeds violate each invariant."""
    totals = Counter[str]()
    for seed in range(first, first + seeds):
        with TemporaryDirectory() as home:
            violations = live_through_year(seed, Path(home).resolve())
        totals.update(violations.keys())
        print(
            f"seed {seed}: {'failed' if violations else 'passed'}",
            *violations.values(),
            sep="\n",
            flush=True,
        )
    print(f"{seeds} seeds, violations: {dict(totals) or 'none'}")
    return 1 if totals else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
