"""A progress bar or a slow step on the last line of a terminal, below a command's output.

click's progress bar cannot be used for this, because it cannot make room for other lines.
"""

import os
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

lazy from rich.cells import set_cell_size

from rotator.redaction import escape_control_characters, mask_keys
from rotator.structs import Mutable
lazy from rotator.core.formatting import format_age
lazy from rotator.services.common.clock import current_time

_MIN_ITEMS = 10
"""Less work than this finishes too quickly to need a bar."""

_BAR_WIDTH = 24
_ERASE_LINE = "\r\x1b[K"


class _Wait(Mutable, eq=False):
    """A running step, and the whole seconds for which it has run."""

    text: str
    seconds: int = 0


class ProgressBar:
    """The progress of one task at a time, on standard error. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._line = ""
        self._bar = ""
        self._waits: list[_Wait] = []
        self._started_at = 0.0

    def update(self, label: str, done: int, total: int) -> None:
        """Show that `done` of `total` items are finished. 0 starts a task, and `total` ends it."""
        if total < _MIN_ITEMS or not _can_redraw():
            return
        with self._lock:
            now = current_time().timestamp()
            if done == 0:
                self._started_at = now
            elapsed = now - self._started_at
            self._bar = format_progress(label, done, total, elapsed) if done < total else ""
            self._redraw()

    @contextmanager
    def show_wait(self, text: str) -> Iterator[None]:
        """Show what the block waits for, and for how long, once it has run for a second."""
        if not _can_redraw():
            yield
            return
        wait = _Wait(mask_keys(escape_control_characters(text)))
        has_ended = threading.Event()

        def count_seconds() -> None:
            while not has_ended.wait(1):
                with self._lock:
                    wait.seconds += 1
                    self._redraw()

        with self._lock:
            self._waits.append(wait)
        try:
            threading.Thread(target=count_seconds, name="progress", daemon=True).start()
            yield
        finally:
            has_ended.set()
            with self._lock:
                self._waits = [other for other in self._waits if other is not wait]
                self._redraw()

    def close(self) -> None:
        """Erase the line, if there is one."""
        with self._lock:
            self._bar = ""
            self._waits.clear()
            self._redraw()

    def _redraw(self) -> None:
        """Draw the bar and the slow step that started first."""
        slow = (f"[{wait.seconds}s] {wait.text}" for wait in self._waits if wait.seconds)
        if line := f"{self._bar}  {next(slow, '')}".strip():
            # A line that wraps could not be erased again.
            line = set_cell_size(line, shutil.get_terminal_size().columns - 1).rstrip()
        if line != self._line:
            self._line = line
            _write(_ERASE_LINE + line)

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Erase the bar while the block prints whole lines, and draw it again below them."""
        with self._lock:
            if self._line:
                _write(_ERASE_LINE)
            yield
            if self._line:
                _write(self._line)


def format_progress(label: str, done: int, total: int, elapsed_seconds: float) -> str:
    """Format a bar such as ``Rotating  [######------]  20/45  about 55s left``."""
    bar = ("#" * (_BAR_WIDTH * done // total)).ljust(_BAR_WIDTH, "-")
    line = f"{label}  [{bar}]  {done:,}/{total:,}"
    if not done:
        return line
    return f"{line}  about {format_age(max(1, elapsed_seconds / done * (total - done)))} left"


def _can_redraw() -> bool:
    return sys.stderr.isatty() and os.environ.get("TERM") != "dumb"


def _write(text: str) -> None:
    """Write to standard error without a newline, and flush."""
    # A closed terminal must not stop a command between a change and its audit event.
    with suppress(OSError):
        sys.stderr.write(text)
        sys.stderr.flush()


progress_bar = ProgressBar()
"""The bar of this process. It is global because worker threads have no click context."""
