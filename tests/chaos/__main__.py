"""``python -m tests.chaos MINUTES MODE SEED``: run a chaos test and check every invariant."""

import random
import signal
import sys
import tempfile
from pathlib import Path

from tests.chaos.run import ChaosOptions, run_chaos
from tests.compatibility.history import PREVIOUS, HistoryMissingError, unpack
from tests.support.programs import find_program

MODES = ("single", "raft", "releases", "embedded")
"""One Vault node, a Raft cluster, the previous release beside this one, or the embedded store."""


def main(arguments: list[str]) -> int:
    """Run the chaos tests of a mode, and return 0 if no invariant was violated."""
    minutes = float(arguments[0]) if arguments else 5.0
    mode = arguments[1] if len(arguments) > 1 else MODES[0]
    seed = int(arguments[2]) if len(arguments) > 2 else random.randrange(1_000_000)
    if mode not in MODES:
        print(f"MODE is one of {', '.join(MODES)}")
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that cleanup stops all processes
    print(f"seed {seed}: make chaos MINUTES={minutes:g} MODE={mode} SEED={seed}", flush=True)
    if mode == "embedded":
        return run(ChaosOptions(seconds=minutes * 60, seed=seed, embedded=True), None)
    vault = find_program("vault")
    if mode != "releases":
        return run(ChaosOptions(seconds=minutes * 60, seed=seed, raft=mode == "raft"), vault)
    with tempfile.TemporaryDirectory() as folder:
        try:
            release = unpack(PREVIOUS, Path(folder))
        except HistoryMissingError as error:
            print(error)
            return 2
        return run(ChaosOptions(minutes * 60, seed, release=release), vault)


def run(options: ChaosOptions, vault: Path | None) -> int:
    """Do one run, print its statistics and violations, and return 0 if there are no violations."""
    folder = Path(tempfile.mkdtemp(prefix="rotator-chaos-"))
    outcome = run_chaos(options, vault, folder, lambda line: print(line, flush=True))
    print(f"\n{outcome.report()}")
    return 1 if outcome.problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
