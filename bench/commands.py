"""Measure the CPU time of each command that works on an installation, by store and size.

python -m bench.commands [COMMAND ...] [--targets 5 2000] [--runs 3] [--previous]

Each command runs to its end, and must succeed. `--previous` compares it with the previous release
and with the imports of its libraries instead, on Vault.
"""

import argparse
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from operator import truediv
from pathlib import Path
from statistics import median

import httpx

from bench.release import open_source, run_in_turns
from bench.rotate import children_cpu_seconds, time_command
from bench.servers import FIELD, Servers, start_servers
from bench.start import LIBRARIES
from tests.compatibility.history import PREVIOUS

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
policy = "standard"
key = { limit = 20.0, limit_reset = "monthly" }
"""

# A command may rely on the earlier ones in its row. Each run has a new number, key and file.
SEQUENCES = (
    ("status",),
    ("status app-0",),
    ("run --once",),
    ("plan",),
    ("check",),
    ("keys",),
    ("spend",),
    ("history",),
    ("audit verify",),
    ("rotate app-0", "rollback app-0", "retire app-0"),
    ("hold app-1 --why test", "release app-1"),
    ("rotate --all --dry-run",),
    ("keys limit {key} 5/month --yes", "keys disable {key} --yes", "keys enable {key}"),
    ("leaked --yes",),
    ("add {application} --name new-{number} --yes", "remove new-{number} --yes"),
    ("customer list",),
    ("customer import {folder}/customers.csv",),
    (
        "customer add new{number}",
        "customer set new{number} --limit 30",
        "customer refill new{number}",
        "customer suspend new{number}",
        "customer resume new{number}",
        "customer end new{number} --yes",
    ),
    ("uninstall --dry-run",),
    ("vault-policy",),
    ("store backup {folder}/backup-{number}",),
)
_numbers = count()


def run(services: Servers, command: list[str], source: Path, line: str, stdin: str = "") -> float:
    """Run a command that must succeed, and return its CPU time in seconds."""
    before = children_cpu_seconds()
    result = subprocess.run(
        [*command, *line.split()],
        cwd=source,
        env=services.environment,
        input=stdin,
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode != 0:
        output = (result.stdout + result.stderr)[-2000:]
        sys.exit(f"`rotator {line}` exited with {result.returncode}:\n{output}")
    return children_cpu_seconds() - before


def prepare_values(services: Servers, *, embedded: bool) -> dict[str, str]:
    """Create an unmanaged key, put it into a file, and return the values for `SEQUENCES`."""
    number = next(_numbers)
    created = httpx.post(
        f"{services.openrouter}/keys",
        json={"name": f"unmanaged-{number}"},
        headers={"Authorization": f"Bearer {services.management_key}"},
        trust_env=False,
    ).json()
    file = services.folder / f"new-{number}.env"
    file.touch(mode=0o600)
    file.write_text(f"{FIELD}={created['key']}\n")
    return {
        "number": str(number),
        "key": created["data"]["hash"][:12],
        "plaintext": created["key"],
        "application": str(file) if embedded else f"--create secret/apps/new-{number}",
        "folder": str(services.folder),
    }


@contextmanager
def install(
    size: int, source: Path, *, embedded: bool
) -> Iterator[Callable[[tuple[str, ...]], list[float]]]:
    """Set up `size` targets, half of them customers, and yield a function that times a sequence."""
    with start_servers() as services:
        names = [f"app-{number}" for number in range(size - size // 2)]
        command = services.configure(names, embedded=embedded)
        config = Path(command[-1])
        config.write_text(config.read_text() + GROUP)
        rows = "".join(f"customer{number}\n" for number in range(size // 2))
        (services.folder / "customers.csv").write_text(f"member\n{rows}")
        rotator = partial(run, services, command, source)
        rotator(f"customer import {services.folder}/customers.csv")
        rotator("run --once")

        def time_sequence(lines: tuple[str, ...]) -> list[float]:
            values = prepare_values(services, embedded=embedded)
            return [rotator(line.format(**values), values["plaintext"]) for line in lines]

        yield time_sequence


def compare_sizes(sequences: Sequence[tuple[str, ...]], sizes: list[int], runs: int) -> None:
    """Print each command's CPU seconds for each size, on both stores."""
    for embedded, other_store in ((False, "store backup"), (True, "vault-policy")):
        with open_source(None) as source, ExitStack() as stack:
            timers = [
                stack.enter_context(install(size, source, embedded=embedded)) for size in sizes
            ]
            print(
                f"\n{'Embedded store' if embedded else 'Vault':48}",
                *(f"{size:7}" for size in sizes),
            )
            for lines in (lines for lines in sequences if not lines[0].startswith(other_store)):
                samples = run_in_turns([partial(timer, lines) for timer in timers], runs)
                for position, line in enumerate(lines):
                    times = (median(turn[position] for turn in turns) for turns in samples)
                    print(f"{line:48}", *(f"{seconds:7.2f}" for seconds in times), flush=True)


def compare_with_previous(sequences: Sequence[tuple[str, ...]], size: int, runs: int) -> None:
    """Print each command's median ratios to the previous release and to its libraries' imports."""
    with ExitStack() as stack:
        sources = [stack.enter_context(open_source(release)) for release in (PREVIOUS, None)]
        timers = [stack.enter_context(install(size, source, embedded=False)) for source in sources]

        def time_imports(lines: tuple[str, ...]) -> list[float]:
            return [time_command([sys.executable, "-c", LIBRARIES])[1]] * len(lines)

        print(f"\n{f'Vault, {size} targets':48}{'seconds':>9}{PREVIOUS:>9}{'imports':>9}")
        for lines in sequences:
            samples = run_in_turns(
                [partial(timer, lines) for timer in (*timers, time_imports)], runs
            )
            for position, line in enumerate(lines):
                previous, current, imports = (
                    [turn[position] for turn in turns] for turns in samples
                )
                ratios = (
                    median(map(truediv, current, base, strict=True)) for base in (previous, imports)
                )
                print(
                    f"{line:48}{median(current):9.2f}",
                    *(f"{ratio:8.2f}" for ratio in ratios),
                    flush=True,
                )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("commands", nargs="*", metavar="COMMAND", help="the first of a sequence")
    parser.add_argument("--targets", type=int, nargs="+", default=[5, 2000])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--previous", action="store_true")
    arguments = parser.parse_args()
    sequences = [
        lines for lines in SEQUENCES if lines[0] in arguments.commands or not arguments.commands
    ]
    if len(sequences) < len(arguments.commands):
        parser.error(f"choose from: {', '.join(lines[0] for lines in SEQUENCES)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwind, to stop the servers.
    if arguments.previous:
        compare_with_previous(sequences, arguments.targets[0], arguments.runs)
    else:
        compare_sizes(sequences, arguments.targets, arguments.runs)


if __name__ == "__main__":
    main()
