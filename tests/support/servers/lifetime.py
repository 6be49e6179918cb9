"""Starting and stopping the real servers that tests use."""

import subprocess
from typing import Self


class Server:
    """Base class for a server: a context manager that starts it on entry and always closes it."""

    def start(self) -> None:
        """Start the server, and wait until it is ready."""
        raise NotImplementedError

    def close(self) -> None:
        """Stop the server. This is also called after a failed start."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def stop_process(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Send SIGTERM to a process, and SIGKILL if it has not exited after `seconds`."""
    process.terminate()
    try:
        process.wait(timeout=seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
