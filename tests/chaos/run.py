"""One chaos run, from the first key to the table of figures."""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.chaos import invariants
from tests.chaos.faults import Actor, Killer, Operator, Troubles
from tests.chaos.harness import Stage
from tests.chaos.releases import Clerk, Neighbours, Successors
from tests.compatibility.history import Release
from tests.e2e.harness import eventually

LONGER = 10
"""So many times the wanted time may pass until enough has happened."""

REST_WITHIN = 400.0
"""Seconds until all is at rest: a target that failed often waits for its next try."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a run is to be.

    Attributes:
        seconds: how long there are troubles at the least; longer, until enough has happened.
        seed: decides what goes wrong, and when.
        raft: three nodes whose leader is killed, else one that is restarted.
        release: an earlier one whose program runs beside today's, or in turns with it; then
            nothing happens to the services.
        targets: how many.
    """

    seconds: float
    seed: int
    raft: bool = False
    release: Release | None = None
    targets: int = 14

    @property
    def least(self) -> dict[str, float]:
        """What has to happen in a run of that length, so that its promises are not kept too easily.

        An idle machine does several times as much.
        """
        minutes = self.seconds / 60
        if self.release is None:
            disturbed = {
                "kills": 17 * minutes,
                "leaders killed" if self.raft else "Vault killed": 2 * minutes,
            }
        else:
            disturbed = {"kills": minutes / 2}
            if self.release.knows_customers:
                disturbed["commands for customers"] = minutes / 2
        return disturbed | {
            "rotations": 4 * minutes,
            "commands that succeeded": minutes,
            "calls of consumers": self.targets * self.seconds,
            "looks of the watcher": self.seconds / 10,
        }

    def lacking(self, figures: Mapping[str, int]) -> list[str]:
        """What has not happened often enough."""
        return [
            f"{name}: {figures.get(name, 0)} of at least {number:.0f}"
            for name, number in self.least.items()
            if figures.get(name, 0) < number
        ]


@dataclass(slots=True)
class Outcome:
    """What came of a run.

    Attributes:
        figures: by name, in the order in which they are shown.
        problems: broken promises; none where all is well.
        folder: the evidence, if it was kept.
    """

    folder: Path
    figures: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def table(self) -> str:
        """The figures, one a line."""
        width = max(map(len, self.figures))
        return "\n".join(f"{name:{width}}  {number:>9,}" for name, number in self.figures.items())


def chaos(
    wanted: Wanted, vault: Path, folder: Path, say: Callable[[str], None] = lambda line: None
) -> Outcome:
    """Run it, check every promise, and leave the evidence in the folder where one is broken."""
    outcome = Outcome(folder)
    nodes = 3 if wanted.raft else 1
    with Stage(
        folder,
        vault,
        nodes=nodes,
        targets=wanted.targets,
        seed=wanted.seed,
        release=wanted.release,
    ) as stage:
        say(f"Vault with {nodes} node(s), {wanted.targets} targets; evidence in {folder}")
        _troubled(stage, wanted, outcome, say)
        say("no more troubles: waiting for rest")
        began = time.monotonic()
        outcome.problems += invariants.settle(stage, REST_WITHIN)
        outcome.figures["seconds until rest"] = round(time.monotonic() - began)
        stage.consumers.stop()
        stage.watcher.stop.set()
        _judge(stage, outcome)
    if not outcome.problems:
        shutil.rmtree(folder)
    return outcome


def _troubled(stage: Stage, wanted: Wanted, outcome: Outcome, say: Callable[[str], None]) -> None:
    """Let things go wrong for as long as was wanted."""
    over = threading.Event()
    daemons, operator, *troubles = _actors(stage, wanted, over)
    actors = (daemons, *troubles, operator)
    began = time.monotonic()
    daemons.thread.start()
    try:
        served = lambda: stage.everyone_served() or daemons.problems  # noqa: E731
        eventually(served, "first keys", 600, pause=0.5)
        if daemons.problems:
            raise RuntimeError(daemons.problems[0])
        stage.open()
        for each in actors[1:]:
            each.thread.start()
        last = time.monotonic() + wanted.seconds * LONGER
        while not any(each.broken for each in actors):
            figures = sum((each.count for each in actors), stage.figures())
            past = time.monotonic() - began
            say(_progress(stage, figures, past))
            if past >= wanted.seconds and (not wanted.lacking(figures) or time.monotonic() > last):
                break
            over.wait(min(10.0, wanted.seconds - past) if past < wanted.seconds else 10.0)
    finally:
        over.set()
        for each in actors:
            if each.thread.is_alive():
                each.thread.join()
    for each in actors[:-1]:
        each.end()
    daemon = stage.places["shared"].start("run")  # a served key may expire before all is released
    operator.end()
    daemon.stop()
    for each in actors:
        outcome.figures |= dict(sorted(each.count.items()))
        outcome.problems += each.problems
    outcome.problems += [
        f"too little happened: {each}" for each in wanted.lacking(outcome.figures | stage.figures())
    ]


def _actors(stage: Stage, wanted: Wanted, over: threading.Event) -> tuple[Actor, ...]:
    """The programs that run as daemons and as commands, and the troubles that they meet."""
    if wanted.release is not None:
        if wanted.release.knows_customers:
            return Neighbours(stage, wanted.seed, over), Clerk(stage, wanted.seed, over)
        return Successors(stage, wanted.seed, over), Operator(stage, wanted.seed, over)
    return (
        Killer(stage, wanted.seed, over),
        Operator(stage, wanted.seed, over),
        Troubles(stage, wanted.seed, over, raft=wanted.raft),
    )


def _progress(stage: Stage, figures: Mapping[str, int], past: float) -> str:
    return (
        f"{past / 60:5.1f} min  {figures['kills']:4} kills  {figures['rotations']:5} rotations  "
        f"{figures['calls of consumers']:7} calls of consumers, "
        f"{len(stage.consumers.failures)} failed, {len(stage.watcher.orphans)} orphans"
    )


def _judge(stage: Stage, outcome: Outcome) -> None:
    """Add to the outcome what is seen in the end."""
    problems, figures = outcome.problems, outcome.figures
    consumers, watcher = stage.consumers, stage.watcher
    if watcher.broken is not None:
        raise watcher.broken
    problems += [f"a consumer's call failed: {each}" for each in consumers.failures[:50]]
    problems += [f"an orphan was seen: {each}" for each in watcher.orphans]
    problems += [f"{target}: a field that is not ours was changed" for target in stage.fields()]
    mints, states = invariants.mints_accounted_for(stage)
    audit, lines = invariants.audit_holds(stage)
    leaks, secrets = invariants.secrets_in_files(stage)
    problems += mints + audit + leaks
    figures |= stage.figures() | {
        "publishes in the audit trail": invariants.rotations(stage),
        "keys made": sum(states.values()),
        "keys served": states["served"],
        "keys deleted": states["deleted"],
        "keys left": states["left"],
        "orphans seen by the watcher": len(watcher.orphans),
        "looks that Vault did not answer": watcher.missed,
        "failed calls": len(consumers.failures),
        "reads of consumers": consumers.reads[0],
        "failed reads": consumers.reads[1],
        "audit lines verified": lines,
        "secrets looked for": secrets,
        "files with a secret": len(leaks),
    }
