"""``python -m tests.chaos MINUTES MODE SEED``: kill the real thing, and check every promise."""

from __future__ import annotations

import random
import signal
import sys
import tempfile
from pathlib import Path

from tests.chaos.run import Wanted, chaos
from tests.compatibility.history import COMMITS, HistoryMissingError, Release, unpack
from tests.support.programs import find_program

MODES = ("single", "raft", "releases")
"""One Vault that is restarted, three whose leader is killed, or each release with today's program."""


def main(arguments: list[str]) -> int:
    """Run, print figures and broken promises; 0 where there are none of these."""
    minutes = float(arguments[0]) if arguments else 5.0
    mode = arguments[1] if len(arguments) > 1 else MODES[0]
    seed = int(arguments[2]) if len(arguments) > 2 else random.randrange(1_000_000)
    vault = find_program("vault")
    if mode not in MODES:
        print(f"MODE is one of {', '.join(MODES)}")
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that all processes are ended
    print(f"seed {seed}: make chaos MINUTES={minutes:g} MODE={mode} SEED={seed}", flush=True)
    if mode != "releases":
        return run(Wanted(seconds=minutes * 60, seed=seed, raft=mode == "raft"), vault)
    broken = 0
    for number in COMMITS:
        print(f"\nrelease {number}", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            try:
                release = Release(number, unpack(number, Path(folder)))
            except HistoryMissingError as error:
                print(error)
                return 2
            broken |= run(Wanted(minutes * 60 / len(COMMITS), seed, release=release), vault)
    return broken


def run(wanted: Wanted, vault: Path) -> int:
    """Print what came of one run; 0 if every promise was kept."""
    folder = Path(tempfile.mkdtemp(prefix="rotator-chaos-"))
    outcome = chaos(wanted, vault, folder, lambda line: print(line, flush=True))
    print(f"\n{outcome.table()}\n")
    for problem in outcome.problems:
        print(f"BROKEN: {problem}")
    if outcome.problems:
        print(f"the evidence is in {folder}")
        return 1
    print("every promise was kept")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
