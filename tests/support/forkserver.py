"""Run `rotator` in a child of a server process that has already imported it.

Importing rotator's dependencies takes far longer than most commands do. A forked child skips
that, but is still a real process with its own environment, pipes, signals and exit code. Tests
whose subject is the start of the process, such as imports or the executable, start a fresh one.
"""

import atexit
import fcntl
import io
import multiprocessing
import os
import signal
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import IO

from rotator.services.common import connection
from tests.support.clock import ShiftedClock, shift_system_clock

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.support.forkserver_preload"])

_EXIT_CODES = threading.Lock()
"""Serializes starts and polls of children.

An exit code can be read from the server only once, and each start polls all earlier children.
"""

_READ_AT_STARTUP = ("PYTHON", "LANG", "LC_", "LD_")
"""Prefixes of environment variables that only take effect when an interpreter starts."""


def can_fork(environment: Mapping[str, str]) -> bool:
    """Return whether a forked child behaves like a new process with this environment."""
    return not any(name.startswith(_READ_AT_STARTUP) for name in environment)


class ForkedCommand:
    """A running `rotator`, with the interface of a `subprocess.Popen` with three text pipes."""

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        cwd: Path,
        *,
        stdin: int | None = None,
        output: tuple[int, int] | None = None,
        prelude: str = "",
    ) -> None:
        """Start the command, at the date of `fixed_date` if the test uses that fixture.

        Args:
            stdin: a file descriptor for standard input, instead of a pipe. A terminal also
                becomes the command's controlling terminal.
            output: file descriptors for standard output and error. With them the command has no
                pipes, and its standard input is empty by default.
            prelude: Python code to run before the entry point.
        """
        self.args = ["rotator", *arguments]
        self.stdin: IO[str] | None = None
        if stdin is not None:
            child_input = os.dup(stdin)
        elif output is not None:
            child_input = os.open(os.devnull, os.O_RDONLY)
        else:
            child_input, writer = os.pipe()
            self.stdin = os.fdopen(writer, "w", encoding="utf-8")
        if output is None:
            stdout, stderr = os.pipe(), os.pipe()
            self.stdout = os.fdopen(stdout[0], encoding="utf-8")
            self.stderr = os.fdopen(stderr[0], encoding="utf-8")
            child_ends = (child_input, stdout[1], stderr[1])
        else:
            child_ends = (child_input, *map(os.dup, output))
        # multiprocessing passes a file descriptor to a child if it is wrapped in a Connection.
        streams = [Connection(end) for end in child_ends]
        # The child gets the timeout that conftest.py has chosen for this test.
        prelude = (
            "import datetime, rotator.services.common.connection as connection\n"
            f"connection._SHORT_VAULT_TIMEOUT = {connection._SHORT_VAULT_TIMEOUT!r}\n{prelude}"
        )
        self._process = _CONTEXT.Process(
            target=_run,
            args=(self.args, dict(environment), cwd, streams, prelude, ShiftedClock.offset),
            daemon=True,
        )
        with _EXIT_CODES:
            self._process.start()
        for stream in streams:
            stream.close()
        self.pid = self._process.pid
        self._output: list[Future[str]] = []

    @property
    def returncode(self) -> int | None:
        with _EXIT_CODES:
            return self._process.exitcode

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        wait([self._process.sentinel], timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def communicate(
        self, given: str | None = None, timeout: float | None = None
    ) -> tuple[str, str]:
        """Write `given` to standard input, close it, and return all output after the exit."""
        if not self._output:
            self._output = [_read_in_background(self.stdout), _read_in_background(self.stderr)]
            if self.stdin is not None:
                with suppress(BrokenPipeError), self.stdin:
                    self.stdin.write(given or "")
        self.wait(timeout)
        stdout, stderr = (output.result(timeout) for output in self._output)
        return stdout, stderr

    def send_signal(self, signal_number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal_number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = ForkedCommand | subprocess.Popen[str]
"""A running command, either forked or started as a new interpreter."""


def _read_in_background(pipe: IO[str]) -> Future[str]:
    output: Future[str] = Future()

    def read() -> None:
        with pipe:
            output.set_result(pipe.read())

    if pipe.closed:
        output.set_result("")
    else:
        threading.Thread(target=read, daemon=True).start()
    return output


def _run(
    argv: list[str],
    environment: dict[str, str],
    cwd: Path,
    streams: list[Connection],
    prelude: str,
    clock_offset: timedelta,
) -> None:
    """Set up the forked child like a new process, and call the real entry point."""
    for descriptor, stream in enumerate(streams):
        os.dup2(stream.fileno(), descriptor)
        stream.close()
    if os.isatty(0):
        # A password prompt opens /dev/tty, which would otherwise be the developer's terminal.
        os.setsid()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    sys.stdin = _text_stream(0, "r")
    sys.stdout = _text_stream(1, "w")
    sys.stderr = _text_stream(2, "w", errors="backslashreplace", buffering=1)
    sys.argv = argv
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    os.chdir(cwd)
    if clock_offset:
        shift_system_clock(clock_offset)
    exec(prelude, {})  # noqa: S102 - the code is a test's own

    from rotator.cli import main

    try:
        main()
    finally:
        atexit._run_exitfuncs()  # multiprocessing exits with os._exit, which skips them


def _text_stream(
    descriptor: int, mode: str, errors: str = "surrogateescape", buffering: int = -1
) -> io.TextIOWrapper:
    return os.fdopen(descriptor, mode, buffering, "utf-8", errors, "\n", closefd=False)
