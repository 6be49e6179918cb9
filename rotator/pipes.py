"""Waits until a pipe is writable, because a write to a full pipe can block forever."""

import select
from typing import Any

ATOMIC_WRITE_BYTES = select.PIPE_BUF
"""A writable pipe accepts this many bytes atomically and without blocking (pipe(7))."""


def wait_until_writable(stream: Any, seconds: float) -> bool:
    """Wait up to `seconds` for a stream to become writable, and return whether it did.

    A writable stream accepts `ATOMIC_WRITE_BYTES` without blocking. The result is also true for a
    stream that is not a pipe, and for a pipe whose reader has closed it, because a write to such a
    pipe fails immediately.
    """
    try:
        descriptor: int = stream.fileno()
    except AttributeError, OSError, ValueError:
        return True
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    return bool(poll.poll(max(0.0, seconds) * 1000))
