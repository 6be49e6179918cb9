"""Tells if a pipe has room. Writing to a pipe that nobody reads would block for ever."""

from __future__ import annotations

import select
from typing import Any

ATOMIC_WRITE_BYTES = select.PIPE_BUF
"""A pipe with room takes this many bytes without blocking (pipe(7))."""


def wait_until_writable(stream: Any, seconds: float) -> bool:
    """Tell if a stream takes a `ATOMIC_WRITE_BYTES` now, or within some seconds.

    Also true for anything but a pipe, and for a pipe without a reader: there a write fails at once.
    """
    try:
        descriptor: int = stream.fileno()
    except (AttributeError, OSError, ValueError):
        return True
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    return bool(poll.poll(max(0.0, seconds) * 1000))
