"""Reports the service's state to systemd, with the `sd_notify(3)` protocol.

Each message is one datagram of ``NAME=value`` lines to the socket that ``$NOTIFY_SOCKET`` names
(https://www.freedesktop.org/software/systemd/man/latest/sd_notify.html).
"""

import logging
import os
import socket
from collections.abc import Mapping

from rotator.ports import Clock

_log = logging.getLogger(__name__)

_MAX_STATUS_CHARS = 1000


class SystemdNotifier:
    """Sends state messages to systemd. Does nothing if `$NOTIFY_SOCKET` names no socket.

    Only the main thread uses it.

    Attributes:
        watchdog_seconds: how long systemd waits for `ping_watchdog` before it restarts the process,
            or None if the watchdog is not enabled.
    """

    def __init__(self, environment: Mapping[str, str], clock: Clock) -> None:
        name = environment.get("NOTIFY_SOCKET", "")
        # A leading "@" stands for a socket in Linux's abstract namespace.
        self._address = "\0" + name[1:] if name.startswith("@") else name
        if name[:1] not in ("@", "/"):
            self._address = ""
        self._clock = clock
        self._failure_logged = False
        self._last_status = ""
        self.watchdog_seconds = _read_watchdog_seconds(environment) if self._address else None

    def notify_ready(self) -> bool:
        """Report that the daemon has started or reloaded. Return False if this must be retried."""
        return self._send("READY=1")

    def notify_reloading(self) -> None:
        """Report that a reload has started. `notify_ready` reports its end."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={int(self._clock.monotonic() * 1e6)}")

    def notify_stopping(self) -> None:
        """Report that the shutdown has started."""
        self._send("STOPPING=1")

    def ping_watchdog(self) -> None:
        """Reset systemd's watchdog timer."""
        self._send("WATCHDOG=1")

    def set_status(self, line: str) -> None:
        """Set the line that ``systemctl status`` shows, unless it is unchanged."""
        line = " ".join(line.split())[:_MAX_STATUS_CHARS]
        if line != self._last_status and self._send(f"STATUS={line}"):
            self._last_status = line

    def _send(self, text: str) -> bool:
        """Send one datagram, and return False if that fails. Consecutive failures log only once.

        Without a socket, nothing is sent and the result is True.
        """
        if not self._address:
            return True
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender:
                sender.settimeout(1.0)
                sender.sendto(text.encode(errors="backslashreplace"), self._address)
        except OSError as error:
            if not self._failure_logged:
                _log.error("failed to notify systemd: %s", error.strerror or error)
            self._failure_logged = True
            return False
        self._failure_logged = False
        return True


def _read_watchdog_seconds(environment: Mapping[str, str]) -> float | None:
    """Return systemd's watchdog timeout, or None if it is unset or meant for another process."""
    watchdog_pid = environment.get("WATCHDOG_PID")
    microseconds = environment.get("WATCHDOG_USEC", "")
    if watchdog_pid not in (None, str(os.getpid())) or not microseconds.isdecimal():
        return None
    return int(microseconds) / 1e6 or None
