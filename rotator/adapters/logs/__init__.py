"""The ordinary logs, on standard error.

Every module logs through the standard library, with fixed words and the values beside them::

    _log = logging.getLogger(__name__)
    _log.info("published", extra={"target": target.name, "version": 4})

`lines.log_context` adds fields to every line of a job, also to those of libraries.

A log line never stops the program and never contains a credential. Values are masked by the name
of their field and by what they look like. A line that cannot be written within a second is dropped
and counted.
"""

from __future__ import annotations

import json
import logging
import sys
from contextlib import suppress
from typing import Literal, TextIO

from rotator.compat import released_names
from rotator.errors import RotatorError
from rotator.pipes import ATOMIC_WRITE_BYTES, wait_until_writable
from rotator.redaction import redact_bytes

__getattr__ = released_names(__name__)

LogFormat = Literal["auto", "json", "console"]

NOISY_LOGGERS = ("apscheduler", "hvac", "httpcore", "httpx", "requests", "tzlocal", "urllib3")
"""Libraries whose lines below a warning are never of interest."""

_WRITE_TIMEOUT_SECONDS = 1.0


def configure_logging(
    level: str = "info", format: LogFormat = "auto", stream: TextIO | None = None
) -> None:
    """Send all logs of the process to one stream, by default to standard error.

    The format is ``json`` for one object per line, ``console`` for people, or ``auto`` for
    ``console`` on a terminal. Colours need a terminal, and no variable ``NO_COLOR``.
    """
    handler = _BestEffortHandler(sys.stderr if stream is None else stream, format)
    handler.addFilter(is_not_already_logged)
    logging.basicConfig(handlers=[handler], level=level.upper(), force=True)
    for name in NOISY_LOGGERS:
        logging.getLogger(name).setLevel(max(logging.root.level, logging.WARNING))
    # It warns of each heartbeat that a slow one skips.
    logging.getLogger("apscheduler.scheduler").setLevel(logging.ERROR)
    logging.captureWarnings(capture=True)


def is_not_already_logged(record: logging.LogRecord) -> bool:
    """Tell whether a line says more than that something failed for a cause that was told."""
    given = record.args if isinstance(record.args, tuple) else ()
    return not any(isinstance(each, RotatorError) and each.already_logged for each in given)


class _BestEffortHandler(logging.Handler):
    """Writes lines to a stream, and never raises.

    It bypasses the stream's buffer. The interpreter would flush that when it ends, and turn a
    broken pipe into exit code 120.
    """

    def __init__(self, stream: TextIO, format: LogFormat) -> None:
        super().__init__()
        self._stream = stream
        self._is_terminal = not stream.closed and stream.isatty()
        self._as_json = format == "json" or (format == "auto" and not self._is_terminal)
        self._lazy_formatter: logging.Formatter | None = None
        buffer = getattr(stream, "buffer", None)
        self._raw_stream = getattr(buffer, "raw", buffer)
        self._dropped_lines = 0
        self._last_line_torn = False
        """Whether the last line was cut short."""

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(Exception):  # there is nowhere left to report it
            line = self._render_line(record)
            if self._dropped_lines:
                told = "%d log lines dropped: nothing was reading the log"
                more = logging.LogRecord(
                    __name__, logging.WARNING, __file__, 0, told, (self._dropped_lines,), None
                )
                line = b"\n" * self._last_line_torn + self._render_line(more) + line
            self._dropped_lines = 0 if self._write(line) else self._dropped_lines + 1

    def format(self, record: logging.LogRecord) -> str:
        if self._lazy_formatter is None:  # most commands log nothing, and need no structlog
            from rotator.adapters.logs.format import create_formatter

            self._lazy_formatter = create_formatter(
                as_json=self._as_json, colours=self._is_terminal
            )
        return self._lazy_formatter.format(record)

    def _render_line(self, record: logging.LogRecord) -> bytes:
        try:
            line = self.format(record)
        except Exception:  # noqa: BLE001 - a bad log call never stops the program
            told = "a log line could not be rendered"
            line = json.dumps({"level": "error", "logger": record.name, "event": told})
        return redact_bytes(line.encode("utf-8", "backslashreplace")) + b"\n"

    def _write(self, rest: bytes) -> bool:
        if self._raw_stream is None:
            self._stream.write(rest.decode())
            return True
        # After one line waited in vain, the next ones do not wait.
        patience = 0.0 if self._dropped_lines else _WRITE_TIMEOUT_SECONDS
        while rest:
            if not wait_until_writable(self._raw_stream, patience):
                return False
            self._stream.flush()  # what others left in the buffer comes first
            if not (count := self._raw_stream.write(rest[:ATOMIC_WRITE_BYTES])):
                return False
            rest = rest[count:]
            self._last_line_torn = bool(rest)
        return True
