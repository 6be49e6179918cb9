"""Compare the CPU time of startup and of `rotate --all` with that of release 5.

python -m bench.release [--targets 400] [--runs 5]

Both versions use the installed libraries. Exits with 1 if a ratio is above the limit.
"""

from __future__ import annotations

import argparse
import compileall
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from bench.rotate import time_command
from bench.servers import start_servers
from bench.start import unreachable_servers
from tests.compatibility.history import unpack
from tests.support.paths import ROOT

BASELINE_RELEASE = 5
MAX_RATIO = 1.15
STARTUP_COMMANDS = (("--help",), ("status",), ("rotate", "app"), ("run", "--once"))

Timer = Callable[[], float]
"""Runs a command of one version, and returns its CPU time in seconds."""


def time_startup(source: Path, command: list[str], environment: dict[str, str]) -> float:
    """Return the CPU time that a command needs to print its help, or to fail its first request."""
    expected = "Usage:" if "--help" in command else "connection refused"
    with tempfile.TemporaryFile("w+") as output:
        options = {"cwd": source, "env": environment, "stdout": output, "stderr": output}
        _, seconds = time_command(command, check=False, **options)
        output.seek(0)
        if expected not in " ".join((text := output.read()).split()):
            sys.exit(f"`{' '.join(command)}` in {source} did not print {expected!r}:\n{text}")
    return seconds


def time_rotations(source: Path, command: list[str], environment: dict[str, str]) -> float:
    """Return the CPU time of `rotate --all`, which must succeed."""
    options: dict[str, Any] = {"cwd": source, "env": environment, "stderr": subprocess.PIPE}
    try:
        return time_command([*command, "rotate", "--all"], **options)[1]
    except subprocess.CalledProcessError as error:
        sys.exit(f"`rotate --all` in {source} exited with {error.returncode}:\n{error.stderr}")


def compare(label: str, baseline: Timer, current: Timer, runs: int) -> bool:
    """Run both versions in turns, print their medians, and return whether the ratio is in limit."""
    samples: dict[Timer, list[float]] = {baseline: [], current: []}
    for number in range(runs):
        for timer in (current, baseline) if number % 2 else (baseline, current):
            samples[timer].append(timer())
    before, after = map(median, samples.values())
    print(f"{label:28}{before:10.2f}{after:10.2f}{after / before:8.2f}", flush=True)
    return after / before <= MAX_RATIO


def prepare_source(source: Path) -> Path:
    """Compile a source tree like `pip install`, and check that commands in it use its code."""
    compileall.compile_dir(source / "rotator", quiet=1)
    command = [sys.executable, "-c", "import rotator; print(rotator.__file__)"]
    imported = subprocess.check_output(command, cwd=source, text=True).strip()
    if not Path(imported).resolve().is_relative_to(source.resolve()):
        sys.exit(f"Python imports {imported} in {source}: unset PYTHONSAFEPATH")
    return source


def compare_startup(sources: list[Path], runs: int) -> bool:
    """Compare each of `STARTUP_COMMANDS`, and return whether all are within the limit."""
    results = []
    with unreachable_servers() as services:
        command = services.configure(["app"])
        for arguments in STARTUP_COMMANDS:
            baseline, current = (
                partial(time_startup, source, [*command, *arguments], services.environment)
                for source in sources
            )
            results.append(compare(f"startup of {' '.join(arguments)}", baseline, current, runs))
    return all(results)


def compare_rotations(sources: list[Path], target_count: int, runs: int) -> bool:
    """Compare `rotate --all` on Vault, and return whether it is within the limit."""
    names = [f"target-{number:04}" for number in range(target_count)]
    timers: list[Timer] = []
    with ExitStack() as stack:
        # Each version has its own servers, because every rotation makes the next one larger.
        for source in sources:
            services = stack.enter_context(start_servers())
            timer = partial(time_rotations, source, services.configure(names), services.environment)
            timer()  # The first run only creates the keys.
            timers.append(timer)
        baseline, current = timers
        return compare(f"rotate --all, {target_count} targets", baseline, current, runs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", choices=("startup", "rotations"))
    parser.add_argument("--targets", type=int, default=400)
    parser.add_argument("--runs", type=int, default=5)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwind, to stop the child processes.
    results = []
    with tempfile.TemporaryDirectory() as folder:
        sources = [prepare_source(unpack(BASELINE_RELEASE, Path(folder))), prepare_source(ROOT)]
        print(f"\nCPU seconds, medians of {arguments.runs}; limit of the ratio: {MAX_RATIO}")
        print(f"{'':28}{f'release {BASELINE_RELEASE}':>10}{'current':>10}{'ratio':>8}", flush=True)
        if arguments.only != "rotations":
            results.append(compare_startup(sources, arguments.runs))
        if arguments.only != "startup":
            results.append(compare_rotations(sources, arguments.targets, arguments.runs))
    if not all(results):
        sys.exit(f"a ratio is above {MAX_RATIO}")


if __name__ == "__main__":
    main()
