"""What a command costs before a service answers: its processor time beside that of bare imports.

python -m bench.start
"""

from __future__ import annotations

import argparse
import compileall
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import rotator
from bench.rotate import timed
from bench.servers import Servers

CLICK = "import click"
LIBRARIES = "import click, httpx, hvac, pydantic"
COMMANDS = (("--help", CLICK, 4.0), ("--version", CLICK, 4.0), ("status", LIBRARIES, 1.5))
"""Each with the imports beside which it is measured, and how many times as much it may cost."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=20)
    runs = parser.parse_args().runs
    compileall.compile_dir(Path(rotator.__file__).parent, quiet=1)  # as an installation does
    with tempfile.TemporaryDirectory() as folder, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # and it never listens
        url = f"http://127.0.0.1:{refusing.getsockname()[1]}"
        place = Servers(Path(folder), url, "none", url, "none")
        rotator_with = place.configure(["app"])

        environment = place.environment

        def processor(*command: str) -> float:
            return timed(list(command), check=False, env=environment, stderr=subprocess.DEVNULL)[1]

        status = subprocess.run(
            [*rotator_with, "status"], env=environment, capture_output=True, text=True, check=False
        )
        assert "connection refused" in status.stderr, status.stderr

        print(f"\nprocessor time until a service is asked, the least of {runs}")
        for word, imports, wanted in COMMANDS:
            pairs = [
                (processor(sys.executable, "-c", imports), processor(*rotator_with, word))
                for _ in range(runs)
            ]
            bare, ours = map(min, zip(*pairs, strict=True))
            told = f"{ours / bare:.1f} times `{imports}`; wanted: {wanted:g}"
            print(f"  rotator {word:10}{ours:5.2f} s   {told}", flush=True)


if __name__ == "__main__":
    main()
