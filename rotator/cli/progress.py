"""A progress bar on the last line of a terminal, below the output that a command prints.

click's progress bar cannot be used for this, because it cannot make room for other lines.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_MIN_ITEMS = 10
"""Less work than this finishes too quickly to need a bar."""

_BAR_WIDTH = 24
_ERASE_LINE = "\r\x1b[K"


class ProgressBar:
    """The progress of one task at a time, on standard error. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._line = ""
        self._started_at = 0.0

    def update(self, label: str, done: int, total: int) -> None:
        """Show that `done` of `total` items are finished. 0 starts a task, and `total` ends it."""
        if total < _MIN_ITEMS or not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
            return
        from rotator.services.common.clock import (
            current_time,  # imported lazily, to keep `--help` fast
        )

        with self._lock:
            now = current_time().timestamp()
            if done == 0:
                self._started_at = now
            if done >= total:
                self.close()
            else:
                line = format_progress(label, done, total, now - self._started_at)
                # A line that wraps could not be erased again.
                self._line = line[: shutil.get_terminal_size().columns - 1]
                _write(_ERASE_LINE + self._line)

    def close(self) -> None:
        """Erase the bar, if there is one."""
        with self._lock:
            if self._line:
                self._line = ""
                _write(_ERASE_LINE)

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
    from rotator.core.formatting import format_age  # imported lazily, to keep `--help` fast

    bar = ("#" * (_BAR_WIDTH * done // total)).ljust(_BAR_WIDTH, "-")
    line = f"{label}  [{bar}]  {done:,}/{total:,}"
    if not done:
        return line
    return f"{line}  about {format_age(max(1, elapsed_seconds / done * (total - done)))} left"


def _write(text: str) -> None:
    """Write to standard error without a newline, and flush."""
    sys.stderr.write(text)
    sys.stderr.flush()


progress_bar = ProgressBar()
"""The bar of this process. It is global because worker threads have no click context."""
