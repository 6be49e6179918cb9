"""Compare the CPU time of startup, rotations and customers' changes with the previous release's.

python -m bench.release [--only startup|daemon|rotations|sign-up|api] [--baseline VERSION] [--runs N]

Both versions use the installed libraries. Exits with 1 if a ratio is above its limit.
"""

import argparse
import compileall
import json
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

from packaging.version import Version

from bench import api, sign_up
from bench.customers import NEVER_SET
from bench.daemon import (
    STARTUP_TARGETS,
    Duration,
    measure_imports,
    measure_startup,
    median_duration,
)
from bench.rotate import time_command
from bench.servers import Servers, start_servers
from tests.compatibility.history import COMMITS, PREVIOUS, unpack
from tests.support.paths import ROOT

MAX_RATIO = 1.1
# A start is so short that shared cores change its CPU time by up to half, so it needs many pairs.
STARTUP_RUNS = 41
ROTATION_RUNS = 17
CHANGE_RUNS = 15
ROUTE_RUNS = 5
STARTUP_COMMANDS = (("--help",), ("status",), ("rotate", "app"), ("run", "--once"))
REJECTION = "rejected by the benchmark"

Timer = Callable[[], float]
"""Runs a command of one version, and returns its CPU time in seconds."""


class RejectingHandler(BaseHTTPRequestHandler):
    """Responds like a Vault that rejects the request, with a status that rotator never retries."""

    def do_GET(self) -> None:
        body = json.dumps({"errors": [REJECTION]}).encode()
        self.send_response(HTTPStatus.BAD_REQUEST)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Keep the requests out of the table of results."""


@contextmanager
def start_rejecting_server() -> Iterator[Servers]:
    """Yield addresses that reject requests, so that a command ends at its first response.

    A closed port would not do, because `run --once` waits ten seconds for a late network.
    """
    with (
        tempfile.TemporaryDirectory() as folder,
        HTTPServer(("127.0.0.1", 0), RejectingHandler) as server,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield Servers(Path(folder), url, "none", url, "none")
        finally:
            server.shutdown()


def time_startup(source: Path, command: list[str], environment: dict[str, str]) -> float:
    """Return the CPU time that a command needs to print its help, or to fail its first request."""
    expected = "Usage:" if "--help" in command else REJECTION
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


def run_in_turns[Sample](timers: Sequence[Callable[[], Sample]], runs: int) -> list[list[Sample]]:
    """Return each timer's samples. The order alternates, so that changing load affects all alike."""
    samples: dict[Callable[[], Sample], list[Sample]] = {timer: [] for timer in timers}
    for number in range(runs):
        for timer in reversed(timers) if number % 2 else timers:
            samples[timer].append(timer())
    return list(samples.values())


def print_ratio(label: str, before: Sequence[float], after: Sequence[float]) -> bool:
    """Print the median CPU times and the median ratio, and return whether it is within the limit.

    The two runs of a turn meet nearly the same load, which cancels out in their ratio. Each
    version's own median can instead come from a different phase of the load.
    """
    ratio = median(new / old for old, new in zip(before, after, strict=True))
    print(f"{label:28}{median(before):10.3f}{median(after):10.3f}{ratio:8.2f}", flush=True)
    return ratio <= MAX_RATIO


def compare(label: str, baseline: Timer, current: Timer, runs: int) -> bool:
    """Run both versions in turns, print the result, and return whether the ratio is in limit."""
    before, after = run_in_turns((baseline, current), runs)
    return print_ratio(label, before, after)


def prepare_source(source: Path) -> Path:
    """Compile a source tree like `pip install`, and check that commands in it use its code."""
    compileall.compile_dir(source / "rotator", quiet=1)
    command = [sys.executable, "-c", "import rotator; print(rotator.__file__)"]
    imported = subprocess.check_output(command, cwd=source, text=True).strip()
    if not Path(imported).resolve().is_relative_to(source.resolve()):
        sys.exit(f"Python imports {imported} in {source}: unset PYTHONSAFEPATH")
    return source


@contextmanager
def open_source(release: str | None) -> Iterator[Path]:
    """Yield the prepared source tree of a release, or of this version for None."""
    with tempfile.TemporaryDirectory() as folder:
        yield prepare_source(unpack(release, Path(folder)) if release else ROOT)


def compare_startup(sources: list[Path], runs: int) -> bool:
    """Compare each of `STARTUP_COMMANDS`, and return whether all are within the limit."""
    results = []
    with start_rejecting_server() as services:
        command = services.configure(["app"])
        for arguments in STARTUP_COMMANDS:
            baseline, current = (
                partial(time_startup, source, [*command, *arguments], services.environment)
                for source in sources
            )
            results.append(compare(f"startup of {' '.join(arguments)}", baseline, current, runs))
    return all(results)


def compare_daemon(sources: list[Path], target_count: int, runs: int) -> bool:
    """Check the daemon's start against the baseline's. Its ratio to bare imports is only printed."""
    names = [f"target-{number}" for number in range(target_count)]
    timers: list[Callable[[], Duration]] = [measure_imports]
    with ExitStack() as stack:
        # Each version has its own servers, so that neither reads state that the other wrote.
        for source in sources:
            services = stack.enter_context(start_servers())
            timer = partial(measure_startup, services, [*services.configure(names), "run"], source)
            timer()  # The first start creates the installation.
            timers.append(timer)
        samples = run_in_turns(timers, runs)
    cpu_before, cpu_after = ([start.cpu for start in starts] for starts in samples[1:])
    is_within_limit = print_ratio(f"daemon ready, {target_count} targets", cpu_before, cpu_after)
    imports, before, after = map(median_duration, samples)
    print(
        f"{'  times imports, CPU':28}{before.cpu / imports.cpu:10.2f}{after.cpu / imports.cpu:10.2f}"
        f"{'':8}  imports: {imports.cpu:.2f} s\n"
        f"{'  times imports, wall clock':28}{before.wall / imports.wall:10.2f}"
        f"{after.wall / imports.wall:10.2f}"
        f"{'':8}  imports: {imports.wall:.2f} s",
        flush=True,
    )
    return is_within_limit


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


def time_sign_up(backend: sign_up.Backend, numbers: Iterator[int]) -> float:
    """Return an idle daemon's CPU time for a sign-up through the list."""
    NEVER_SET.wait(sign_up.IDLE_SECONDS / 2)
    return sign_up.measure_cpu(backend.daemon_pids[0], partial(backend.sign_up, next(numbers)))


def compare_sign_ups(sources: list[Path], size: int, runs: int) -> bool:
    """Compare a sign-up through the list in Vault, and return whether it is within the limit."""
    timers: list[Timer] = []
    with ExitStack() as stack:
        for source in sources:
            backend = stack.enter_context(sign_up.start_backend())
            stack.enter_context(sign_up.run_daemons(backend, source, size, 1))
            timers.append(partial(time_sign_up, backend, count()))
        baseline, current = timers
        return compare(f"sign-up, {size} customers", baseline, current, runs)


def time_route(client: api.Api, name: str, numbers: Iterator[int]) -> float:
    return client.measure_route(name, next(numbers))[0]


def compare_routes(sources: list[Path], size: int, runs: int) -> bool:
    """Compare each route of the customer API. Without a baseline that has it, print only the times."""
    results = []
    with ExitStack() as stack:
        clients = [
            stack.enter_context(
                api.run_daemon(
                    stack.enter_context(start_servers()), size, embedded=False, source=source
                )
            )
            for source in sources
            if (source / "rotator/web/api").exists()
        ]
        for name in api.ROUTES:
            timers = [partial(time_route, client, name, count(0, 2)) for client in clients]
            *before, after = run_in_turns(timers, runs)
            if before:
                results.append(print_ratio(f"API: {name}", before[0], after))
            else:
                print(f"{f'API: {name}':28}{'none':>10}{median(after):10.3f}", flush=True)
    return all(results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", choices=("startup", "daemon", "rotations", "sign-up", "api"))
    parser.add_argument(
        "--baseline",
        choices=[release for release in COMMITS if Version(release) >= Version("0.5.0")],
        default=PREVIOUS,
        help="the release to compare with",
    )
    parser.add_argument("--targets", type=int, default=400, help="for `rotate --all`")
    parser.add_argument("--customers", type=int, default=1000, help="for sign-ups and the API")
    parser.add_argument("--daemon-targets", type=int, default=STARTUP_TARGETS)
    parser.add_argument(
        "--runs",
        type=int,
        help=f"default: {STARTUP_RUNS} for each start, {CHANGE_RUNS} for sign-ups, "
        f"{ROTATION_RUNS} for rotations, and {ROUTE_RUNS} for each route",
    )
    arguments = parser.parse_args()
    startup_runs, rotation_runs = arguments.runs or STARTUP_RUNS, arguments.runs or ROTATION_RUNS
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwind, to stop the child processes.
    results = []
    with tempfile.TemporaryDirectory() as folder:
        sources = [prepare_source(unpack(arguments.baseline, Path(folder))), prepare_source(ROOT)]
        print(
            f"\nCPU seconds, medians of {startup_runs} starts and of {rotation_runs} runs of "
            f"`rotate --all`.\nThe ratio is the median of each turn's ratio; limit: {MAX_RATIO}"
        )
        print(f"{'':28}{arguments.baseline:>10}{'current':>10}{'ratio':>8}", flush=True)
        if arguments.only in {None, "startup"}:
            results.append(compare_startup(sources, startup_runs))
        if arguments.only in {None, "daemon"}:
            results.append(compare_daemon(sources, arguments.daemon_targets, startup_runs))
        if arguments.only in {None, "rotations"}:
            results.append(compare_rotations(sources, arguments.targets, rotation_runs))
        if arguments.only in {None, "sign-up"}:
            results.append(
                compare_sign_ups(sources, arguments.customers, arguments.runs or CHANGE_RUNS)
            )
        if arguments.only in {None, "api"}:
            results.append(
                compare_routes(sources, arguments.customers, arguments.runs or ROUTE_RUNS)
            )
    if not all(results):
        sys.exit("a ratio is above its limit")


if __name__ == "__main__":
    main()
