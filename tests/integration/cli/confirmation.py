"""Run a command that asks for confirmation on a terminal."""

from __future__ import annotations

import os
import pty
import subprocess

from tests.support.paths import EXECUTABLE
from tests.support.stand import Stand


def on_a_terminal(stand: Stand, answer: str, *words: str) -> tuple[int, str, str]:
    """Run a command with `answer` typed on a terminal. Return its exit code, stdout and stderr."""
    master, slave = pty.openpty()
    os.write(master, answer.encode())
    result = subprocess.run(
        [EXECUTABLE, "--config", stand.path, *words],
        env={"PATH": os.environ["PATH"], **stand.environment},
        stdin=slave, capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip
    os.close(master)
    os.close(slave)
    return result.returncode, result.stdout, result.stderr
