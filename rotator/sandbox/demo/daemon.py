"""Runs ``rotator run`` for the demo in a child process that exits when the demo does."""

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

import rotator
from rotator.sandbox.demo.targets import PATIENCE_SECONDS


class Daemon:
    """A ``rotator run`` child process that can be killed and started again.

    The process that `command` starts must call `exit_when_stdin_closes` in a thread.
    """

    def __init__(self, command: Sequence[str], log: Path) -> None:
        self._command = command
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the daemon in its own session, so that Ctrl-C reaches only the demo."""
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
                # `-m` imports from the working directory first. The user's directory could shadow
                # a module, and in a checkout rotator may not be installed at all.
                cwd=Path(rotator.__file__).parent.parent,
            )

    def exit_code(self) -> int | None:
        """Return the daemon's exit code, or None if it has not exited."""
        return None if self._process is None else self._process.poll()

    def reload(self) -> None:
        """Send SIGHUP. The daemon must have finished starting, or the signal would end it."""
        assert self._process is not None
        self._process.send_signal(signal.SIGHUP)

    def kill(self) -> None:
        """Send SIGKILL, which simulates the loss of the daemon's machine, and wait for the exit."""
        if self._process is not None:
            self._process.kill()
            self._process.communicate()

    def stop(self) -> int | None:
        """Send SIGTERM and return the exit code, or None if the daemon had to be killed.

        The daemon enforces its own ``shutdown_grace``, so the timeout here is only a last resort.
        """
        assert self._process is not None
        self._process.terminate()
        try:
            return self._process.wait(2 * PATIENCE_SECONDS)
        except subprocess.TimeoutExpired:
            return None
        finally:
            self.kill()


def exit_when_stdin_closes() -> None:
    """Exit when standard input is closed, which happens even if the demo process is killed."""
    while os.read(0, 1):
        pass
    os._exit(1)
