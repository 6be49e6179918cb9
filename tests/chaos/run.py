"""One chaos run, from the first keys to the table of statistics."""

import shutil
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.chaos import invariants
from tests.chaos.faults import Actor, FaultInjector, Killer, Operator, SecondKiller
from tests.chaos.harness import Testbed
from tests.chaos.releases import ConcurrentReleases, MixedReleaseOperator
from tests.support.processes.harness import eventually

MAX_EXTENSION = 1200.0
"""The seconds by which a run may exceed its duration while too few events have happened."""

IDLE_WITHIN = 400.0
"""Seconds to wait until all targets are idle. A target that failed often has a long backoff."""


@dataclass(frozen=True, slots=True)
class ChaosOptions:
    """The parameters of a run.

    Attributes:
        seconds: the minimum duration of the faults. They continue until `minimum_counts` is met.
        seed: determines which faults are injected, and when.
        raft: whether Vault has three nodes whose leader is killed, or one node that is restarted.
        release: the source of the previous release, to run it beside this version. No faults
            are injected into the services in that case.
        embedded: whether to use the embedded store instead of Vault, with two daemons at a time.
            Some applications then have their own file and a restart hook.
        targets: the number of targets.
    """

    seconds: float
    seed: int
    raft: bool = False
    release: Path | None = None
    embedded: bool = False
    targets: int = 14

    @property
    def measured(self) -> bool:
        """Whether OpenRouter has the measured profile, as it does in the mode `single`."""
        return not (self.raft or self.embedded or self.release)

    @property
    def minimum_counts(self) -> dict[str, float]:
        """How often each event must happen, so that the run does not pass by doing too little.

        An idle machine reaches several times these numbers.
        """
        minutes = self.seconds / 60
        if self.embedded:
            disturbed = {"kills": 17 * minutes, "database locked": minutes, "restarts": minutes}
        elif self.release is None:
            disturbed = {
                "kills": 17 * minutes,
                "leaders killed" if self.raft else "Vault killed": 2 * minutes,
            }
        else:
            disturbed = {"kills": minutes / 2, "commands for customers": minutes / 2}
        return disturbed | {
            "rotations": 4 * minutes,
            "commands that succeeded": minutes,
            "consumer calls": self.targets * self.seconds,
            "orphan checks": self.seconds / 10,
        }

    def shortfalls(self, stats: Mapping[str, int]) -> list[str]:
        """Describe each event that has not happened often enough."""
        return [
            f"{name}: {stats.get(name, 0)} of at least {number:.0f}"
            for name, number in self.minimum_counts.items()
            if stats.get(name, 0) < number
        ]


@dataclass(slots=True)
class Outcome:
    """The result of a run.

    Attributes:
        folder: the evidence, which is kept only if there are problems.
        stats: counts by name, in display order.
        problems: the invariant violations.
    """

    folder: Path
    stats: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def report(self) -> str:
        """Format the statistics, followed by every problem and the location of its evidence."""
        width = max(map(len, self.stats))
        table = [f"{name:{width}}  {number:>9,}" for name, number in self.stats.items()]
        violations = [f"VIOLATED: {problem}" for problem in self.problems]
        verdict = f"the evidence is in {self.folder}" if self.problems else "all invariants hold"
        return "\n".join([*table, "", *violations, verdict])


def run_chaos(
    options: ChaosOptions,
    vault: Path | None,
    folder: Path,
    log: Callable[[str], None] = lambda line: None,
) -> Outcome:
    """Do a run and check every invariant. If one is violated, keep the evidence in `folder`."""
    outcome = Outcome(folder)
    nodes = 3 if options.raft else 1
    with Testbed(
        folder,
        None if options.embedded else vault,
        nodes=nodes,
        targets=options.targets,
        seed=options.seed,
        release=options.release,
        measured=options.measured,
    ) as testbed:
        store = "the embedded store" if options.embedded else f"Vault with {nodes} node(s)"
        log(f"{store}, {options.targets} targets; evidence in {folder}")
        _run_actors(testbed, options, outcome, log)
        log("no more faults: waiting until all targets are idle")
        started = time.monotonic()
        outcome.problems += invariants.run_until_idle(testbed, IDLE_WITHIN)
        outcome.stats["seconds until idle"] = round(time.monotonic() - started)
        testbed.consumers.stop()
        testbed.watcher.stop.set()
        _check_invariants(testbed, outcome)
    if not outcome.problems:
        shutil.rmtree(folder)
    return outcome


def _run_actors(
    testbed: Testbed, options: ChaosOptions, outcome: Outcome, log: Callable[[str], None]
) -> None:
    """Run the actors for the requested time, and add their counts and problems to the outcome."""
    stop = threading.Event()
    daemons, operator, *injectors = _actors(testbed, options, stop)
    actors = (daemons, *injectors, operator)
    started = time.monotonic()
    daemons.thread.start()
    try:
        served = lambda: testbed.all_targets_served() or daemons.problems  # noqa: E731
        eventually(served, "first keys", 600, pause=0.5)
        if daemons.problems:
            raise RuntimeError(daemons.problems[0])
        testbed.start_consumers()
        for actor in actors[1:]:
            actor.thread.start()
        deadline = time.monotonic() + options.seconds + MAX_EXTENSION
        while not any(actor.error for actor in actors):
            stats = sum((actor.count for actor in actors), testbed.stats())
            elapsed = time.monotonic() - started
            log(_format_progress(testbed, stats, elapsed))
            if elapsed >= options.seconds and (
                not options.shortfalls(stats) or time.monotonic() > deadline
            ):
                break
            stop.wait(min(10.0, options.seconds - elapsed) if elapsed < options.seconds else 10.0)
    finally:
        stop.set()
        for actor in actors:
            if actor.thread.is_alive():
                actor.thread.join()
    for actor in actors[:-1]:
        actor.finish()
    # A daemon must run meanwhile, because a served key may expire before all holds are released.
    daemon = testbed.hosts["shared"].start("run")
    operator.finish()
    # On a slow machine, every daemon so far may have been killed before it replaced these keys.
    replaced = lambda: testbed.imported_keys.isdisjoint(map(testbed.served, testbed.targets))  # noqa: E731
    eventually(replaced, "the replacement of the imported keys", IDLE_WITHIN, pause=0.5)
    daemon.stop()
    for actor in actors:
        for name, count in sorted(actor.count.items()):
            outcome.stats[name] = outcome.stats.get(name, 0) + count
        outcome.problems += actor.problems
    outcome.problems += [
        f"too little happened: {shortfall}"
        for shortfall in options.shortfalls(outcome.stats | testbed.stats())
    ]


def _actors(testbed: Testbed, options: ChaosOptions, stop: threading.Event) -> tuple[Actor, ...]:
    """Return the actor that runs daemons, the operator, and the other actors if there are any."""
    if options.release is not None:
        return (
            ConcurrentReleases(testbed, options.seed, stop),
            MixedReleaseOperator(testbed, options.seed, stop),
        )
    return (
        Killer(testbed, options.seed, stop),
        Operator(testbed, options.seed, stop),
        FaultInjector(testbed, options.seed, stop, raft=options.raft),
        *([SecondKiller(testbed, options.seed, stop)] if options.embedded else []),
    )


def _format_progress(testbed: Testbed, stats: Mapping[str, int], elapsed: float) -> str:
    return (
        f"{elapsed / 60:5.1f} min  {stats['kills']:4} kills  {stats['rotations']:5} rotations  "
        f"{stats['consumer calls']:7} consumer calls, "
        f"{len(testbed.consumers.failures)} failed, {len(testbed.watcher.orphans)} orphans"
    )


def _check_invariants(testbed: Testbed, outcome: Outcome) -> None:
    """Check the final invariants, and add the violations and statistics to the outcome."""
    problems, stats = outcome.problems, outcome.stats
    consumers, watcher = testbed.consumers, testbed.watcher
    if watcher.error is not None:
        raise watcher.error
    problems += [f"a consumer's call failed: {failure}" for failure in consumers.failures[:50]]
    problems += [f"an orphan was seen: {orphan}" for orphan in watcher.orphans]
    problems += [
        f"{target}: a field that rotator does not own was changed"
        for target in testbed.targets_with_changed_fields()
    ]
    key_problems, states = invariants.check_keys_accounted_for(testbed)
    audit_problems, lines = invariants.check_audit_trail(testbed)
    leaks, secrets = invariants.secrets_in_files(testbed)
    problems += key_problems + audit_problems + leaks + invariants.check_application_files(testbed)
    stats |= testbed.stats() | {
        "publishes in the audit trail": invariants.count_publishes(testbed),
        "keys created": sum(states.values()),
        "keys served": states["served"],
        "keys deleted": states["deleted"],
        "keys left": states["left"],
        "orphans seen by the watcher": len(watcher.orphans),
        "orphan checks missed in outages": watcher.missed,
        "failed calls": len(consumers.failures),
        "reads of consumers": consumers.reads[0],
        "failed reads": consumers.reads[1],
        "audit lines verified": lines,
        "secrets searched for": secrets,
        "files with a secret": len(leaks),
    }
