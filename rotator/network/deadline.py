"""Applies one deadline to a whole HTTP response, however slowly its bytes arrive."""

import io
import socket
import time
from http.client import HTTPResponse
from typing import Any


def socket_time() -> float:
    """Return the system's monotonic time. Socket timeouts follow it, not an injected clock."""
    return time.monotonic()  # noqa: TID251 - see above


class _DeadlineReader(io.RawIOBase):
    """Reads one response, and gives each read only the time that is left until the deadline."""

    def __init__(self, raw: io.RawIOBase, sock: socket.socket) -> None:
        super().__init__()
        self._raw, self._sock = raw, sock
        self._deadline = socket_time() + (sock.gettimeout() or 0)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        """Read into `buffer` and return the byte count, or raise `TimeoutError` at the deadline."""
        remaining = self._deadline - socket_time()
        if remaining <= 0:
            raise TimeoutError
        self._sock.settimeout(remaining)
        return self._raw.readinto(buffer)

    def close(self) -> None:
        self._raw.close()
        super().close()


class DeadlineResponse(HTTPResponse):
    """A response that must arrive completely within the socket's timeout.

    With a plain `HTTPResponse`, the timeout starts again with each byte.
    """

    def __init__(self, sock: socket.socket, *args: Any, **kwargs: Any) -> None:
        super().__init__(sock, *args, **kwargs)
        self.fp = io.BufferedReader(_DeadlineReader(self.fp.detach(), sock))
