"""Capture what a command prints on a terminal."""

import os
import pty
import re
import select

from tests.support.forkserver import ForkedCommand
from tests.support.stand import Stand

ESCAPES = re.compile(r"\x1b\[[0-9;]*m")


def on_a_terminal(stand: Stand, *words: str) -> list[str]:
    """Run a command on a pseudo-terminal of 80 columns and return its lines without colours."""
    return ESCAPES.sub("", capture_terminal(stand, *words)).splitlines()


def capture_terminal(stand: Stand, *words: str, on_output=lambda _: None, **variables: str) -> str:
    """Return a command's exact output. `on_output` gets the bytes so far, while the command runs."""
    master, slave = pty.openpty()
    environment = {"PATH": os.environ["PATH"], "COLUMNS": "80", "TERM": "xterm"} | variables
    arguments = ["--config", str(stand.path), *words]
    process = ForkedCommand(
        arguments, environment | stand.environment, stand.folder, output=(slave, slave)
    )
    os.close(slave)
    output = b""
    while select.select([master], [], [], 60)[0]:
        try:
            data = os.read(master, 65536)
        except OSError:  # the other end is closed
            break
        if not data:
            break
        output += data
        on_output(output)
    os.close(master)
    process.wait(timeout=240)
    return output.decode()
