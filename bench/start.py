"""Compare the CPU time that a command needs before its first request with that of bare imports.

python -m bench.start
"""

import argparse
import compileall
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import rotator
from bench.rotate import time_command
from bench.servers import Servers

CLICK = "import click"
LIBRARIES = "import click, httpx, hvac, pydantic"
COMMANDS = (("--help", CLICK, 4.0), ("--version", CLICK, 4.0), ("status", LIBRARIES, 1.5))
"""For each command: its baseline imports, and the target ratio of its CPU time to the baseline."""


@contextmanager
def unreachable_servers() -> Iterator[Servers]:
    """Yield addresses that refuse connections, so that a command ends at its first request."""
    with tempfile.TemporaryDirectory() as folder, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # Without listen(), every connection is refused.
        url = f"http://127.0.0.1:{refusing.getsockname()[1]}"
        yield Servers(Path(folder), url, "none", url, "none")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=20)
    runs = parser.parse_args().runs
    compileall.compile_dir(Path(rotator.__file__).parent, quiet=1)  # Like `pip install`.
    with unreachable_servers() as services:
        rotator_command = services.configure(["app"])

        environment = services.environment

        def cpu_seconds(*command: str) -> float:
            return time_command(
                list(command), check=False, env=environment, stderr=subprocess.DEVNULL
            )[1]

        status = subprocess.run(
            [*rotator_command, "status"],
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert "connection refused" in status.stderr, status.stderr

        print(f"\nCPU time until the first request, minimum of {runs} runs")
        for argument, imports, max_ratio in COMMANDS:
            pairs = [
                (
                    cpu_seconds(sys.executable, "-c", imports),
                    cpu_seconds(*rotator_command, argument),
                )
                for _ in range(runs)
            ]
            bare, measured = map(min, zip(*pairs, strict=True))
            comparison = f"{measured / bare:.1f} times `{imports}`; target: {max_ratio:g}"
            print(f"  rotator {argument:10}{measured:5.2f} s   {comparison}", flush=True)


if __name__ == "__main__":
    main()
