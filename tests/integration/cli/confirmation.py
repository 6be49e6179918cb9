"""Run a command that asks for confirmation on a terminal."""

import os
import pty

from tests.support.forkserver import ForkedCommand
from tests.support.stand import Stand


def on_a_terminal(stand: Stand, answer: str, *words: str) -> tuple[int, str, str]:
    """Run a command with `answer` typed on a terminal. Return its exit code, stdout and stderr."""
    master, slave = pty.openpty()
    os.write(master, answer.encode())
    arguments = ["--config", str(stand.path), *words]
    environment = {"PATH": os.environ["PATH"], **stand.environment}
    process = ForkedCommand(arguments, environment, stand.folder, stdin=slave)
    stdout, stderr = process.communicate(timeout=240)
    os.close(master)
    os.close(slave)
    return process.wait(), stdout, stderr
