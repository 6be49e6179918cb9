"""The demo's daemon: ``rotator run`` in a process of its own, which ends with the demo."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path


class Daemon:
    """``rotator run``; it can be started again after its end."""

    def __init__(self, config: Path, log: Path) -> None:
        self._config = config
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it. It has a session of its own, so that Ctrl-C reaches only the demo."""
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "sandbox.demo.daemon", str(self._config)],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def exit_code(self) -> int | None:
        """Return how it ended, or None while it runs."""
        return None if self._process is None else self._process.poll()

    def kill(self) -> None:
        """End it at once, as the loss of its machine would (SIGKILL)."""
        if self._process is not None:
            self._process.kill()
            self._process.communicate()

    def stop(self) -> int | None:
        """Ask it to stop (SIGTERM) and return its exit code; None if it had to be killed."""
        assert self._process is not None
        self._process.terminate()
        try:
            return self._process.wait(10)
        except subprocess.TimeoutExpired:
            return None
        finally:
            self.kill()


def _end_with_the_demo() -> None:
    """Wait until the demo's end closes standard input, however the demo ended."""
    while os.read(0, 1):
        pass
    os._exit(1)


if __name__ == "__main__":
    from rotator.cli.app import cli

    threading.Thread(target=_end_with_the_demo, daemon=True).start()
    cli(["--config", sys.argv[1], "run"], prog_name="rotator")
