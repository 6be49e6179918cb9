"""Logging in simulation runs, which reach log lines that no other test does."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from rotator.adapters.logs.format import create_formatter

LOGGED_ONE_IN = 11
"""Only multiples of this number log, to save time. No other choice by seed has this period."""


class _FormattingHandler(logging.Handler):
    """Renders each record in each of rotator's log formats, and keeps only the errors."""

    def __init__(self) -> None:
        super().__init__()
        self.errors: list[str] = []
        self._formatters = (
            create_formatter(as_json=True, use_color=False),
            create_formatter(as_json=False, use_color=False),
            create_formatter(as_json=False, use_color=False, plain=True),
        )

    def emit(self, record: logging.LogRecord) -> None:
        try:
            for formatter in self._formatters:
                formatter.format(record)
        except Exception as error:  # noqa: BLE001 - if it were raised, the engine might catch it
            self.errors.append(f"failed to log at {record.filename}:{record.lineno}: {error!r}")


@contextmanager
def checked_logging(seed: int) -> Iterator[None]:
    """Enable all of rotator's log levels or none, and fail if a record cannot be formatted."""
    logger = logging.getLogger("rotator")
    handler = _FormattingHandler()
    level = logger.level
    logger.setLevel(logging.DEBUG if seed % LOGGED_ONE_IN == 0 else logging.CRITICAL + 1)
    try:
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(logger, "handlers", [handler])
            patched.setattr(logger, "propagate", False)
            yield
    finally:
        logger.setLevel(level)
    if handler.errors:
        raise AssertionError(handler.errors[0])
