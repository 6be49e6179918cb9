"""Tells systemd how the service is doing: `sd_notify(3)`.

Each message is one datagram of ``NAME=value`` lines to the socket that ``$NOTIFY_SOCKET`` names
(https://www.freedesktop.org/software/systemd/man/latest/sd_notify.html).
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Mapping

from rotator.ports import Clock

_log = logging.getLogger(__name__)

_MAX_STATUS_CHARS = 1000


class SystemdNotifier:
    """Sends messages to systemd, or to nobody if the process was not started by it.

    Attributes:
        watchdog_seconds: systemd restarts the process after so many seconds without `alive`; None for never.
    """

    def __init__(self, environment: Mapping[str, str], clock: Clock) -> None:
        name = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + name[1:] if name.startswith("@") else name
        if name[:1] not in ("@", "/"):
            self._address = ""
        self._clock = clock
        self._failure_logged = False
        self._last_status = ""
        self.watchdog_seconds = _read_watchdog_seconds(environment) if self._address else None

    def notify_ready(self) -> bool:
        """Say that the daemon runs, or that a reload is done. If it returns False, say it again."""
        return self._send("READY=1")

    def notify_reloading(self) -> None:
        """Say that a reload has begun. `ready` ends it."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={int(self._clock.monotonic() * 1e6)}")

    def notify_stopping(self) -> None:
        """Say that the process is stopping."""
        self._send("STOPPING=1")

    def ping_watchdog(self) -> None:
        """Say that the process makes progress."""
        self._send("WATCHDOG=1")

    def set_status(self, line: str) -> None:
        """Show a line in ``systemctl status``."""
        line = " ".join(line.split())[:_MAX_STATUS_CHARS]
        if line != self._last_status and self._send(f"STATUS={line}"):
            self._last_status = line

    def _send(self, text: str) -> bool:
        if not self._address:
            return True
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender:
                sender.settimeout(1.0)
                sender.sendto(text.encode(errors="backslashreplace"), self._address)
        except OSError as error:
            if not self._failure_logged:
                _log.error("cannot reach systemd: %s", error.strerror or error)
            self._failure_logged = True
            return False
        self._failure_logged = False
        return True


def _read_watchdog_seconds(environment: Mapping[str, str]) -> float | None:
    """Return the watchdog's seconds if there is one, and it is meant for this process."""
    process, microseconds = environment.get("WATCHDOG_PID"), environment.get("WATCHDOG_USEC", "")
    if process not in (None, str(os.getpid())) or not microseconds.isdecimal():
        return None
    return int(microseconds) / 1e6 or None
