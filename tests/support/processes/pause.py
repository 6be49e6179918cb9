"""Pause a daemon with SIGSTOP, to simulate a frozen virtual machine."""

import fcntl
import signal
from pathlib import Path

from tests.support.forkserver import Process
from tests.support.stand import eventually


def pause(process: Process, audit_trail: Path) -> None:
    """Send SIGSTOP to a process at a moment when it does not hold the audit trail's lock.

    A process that is stopped with the lock would block all other processes.
    """

    def stopped_without_lock() -> bool:
        process.send_signal(signal.SIGSTOP)
        # The signal is asynchronous: until it has arrived, any thread can still take the lock.
        eventually(lambda: _is_stopped(process.pid), "all threads are stopped")
        with audit_trail.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                process.send_signal(signal.SIGCONT)
                return False
        return True

    eventually(stopped_without_lock, "a pause without the lock")


def _is_stopped(pid: int) -> bool:
    try:
        threads = [file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/status")]
    except FileNotFoundError, ProcessLookupError:  # A thread exited during the scan.
        return False
    return bool(threads) and all("State:\tT" in status for status in threads)
