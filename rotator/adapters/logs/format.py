"""What a line of the logs looks like, by structlog."""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from datetime import UTC, date, datetime
from enum import Enum
from typing import Any

import structlog
from structlog.contextvars import bound_contextvars as log_context
from structlog.typing import EventDict, WrappedLogger

from rotator.redaction import MASK, printable, redact

__all__ = ["log_context", "rendering"]

_LONGEST = 16_384
_DEEPEST = 6


def rendering(*, as_json: bool, colours: bool) -> logging.Formatter:
    """Return what turns a record into a line: a JSON object, or text for people."""
    if as_json:
        render: list[Any] = [_as_json]
    else:
        plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
        renderer = structlog.dev.ConsoleRenderer(
            colors=colours and not plain,
            sort_keys=False,
            repr_native_str=True,
            exception_formatter=structlog.dev.plain_traceback,
        )
        render = [_for_people, renderer]
    return structlog.stdlib.ProcessorFormatter(
        processors=[_assemble, structlog.processors.format_exc_info, _clean, *render]
    )


# --- from a record to fields ---------------------------------------------------------------------

_extra = structlog.stdlib.ExtraAdder()


def _assemble(logger: WrappedLogger, method: str, event: EventDict) -> EventDict:
    """Put a record's own fields first. Nothing can replace them."""
    record: logging.LogRecord = event["_record"]
    at = datetime.fromtimestamp(record.created, UTC)
    own = {
        "timestamp": at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "level": record.levelname.lower(),
        "logger": record.name,
        "event": event["event"],
    }
    given = _extra(logger, method, {"_record": record})
    del given["_record"]
    more = {"exc_info": event.get("exc_info"), "stack": event.get("stack_info")}
    # The first `own` puts them in front, the last one keeps their values.
    fields = own | structlog.contextvars.get_contextvars() | dict(given) | more | own
    return {name: value for name, value in fields.items() if name not in more or value}


def _clean(_: WrappedLogger, __: str, event: EventDict) -> EventDict:
    return {_text(name): _masked(name, value) for name, value in event.items()}


def _as_json(_: WrappedLogger, __: str, event: EventDict) -> str:
    # Google Cloud reads this, and takes a line on standard error without it for an error.
    event["severity"] = str(event["level"]).upper()
    return json.dumps(event, separators=(",", ":"))


def _for_people(_: WrappedLogger, __: str, event: EventDict) -> EventDict:
    """Escape what the renderer prints as it is, so that no text can pass for a line of the log."""
    for name in ("exception", "stack"):
        if name in event:
            lines = str(event[name]).split("\n")
            event[name] = "\n".join(f"  | {printable(line)}" for line in lines)
    event["event"] = printable(str(event["event"]))
    return {printable(name): value for name, value in event.items()}


# --- what a value may look like ------------------------------------------------------------------

_SECRET = re.compile(
    r"(.*[_\W])?(authorization|cookie|key|token|secret|password|jwt)"
    r"|api_?key|keys|tokens|secrets|secret_?id|passwd|passphrase|plaintext|credentials?|headers",
    re.IGNORECASE,
)
"""Names of fields that may hold plaintext. ``key_hash`` and the like are not among them."""


def _masked(name: object, value: object, depth: int = 0) -> Any:
    """Return a field's value as JSON can hold it, without credentials."""
    if value is not None and not isinstance(value, bool) and _SECRET.fullmatch(_text(name)):
        return MASK
    return _plain(value, depth)


def _plain(value: object, depth: int) -> Any:
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, Enum):
        return _plain(value.value, depth)
    if isinstance(value, int) and abs(value) < 2**63:
        return value
    if isinstance(value, float) and value - value == 0:  # neither infinite nor NaN
        return value
    if depth < _DEEPEST and not isinstance(value, str | bytes | bytearray):
        if isinstance(value, Mapping):
            return {_text(name): _masked(name, item, depth + 1) for name, item in value.items()}
        if isinstance(value, Sequence | AbstractSet):
            return [_plain(item, depth + 1) for item in value]
    return _text(value)


def _text(value: object) -> str:
    """Return a value as text of a limited length, without credentials."""
    try:
        text = str(value) if isinstance(value, str | BaseException | date) else repr(value)
    except Exception:  # noqa: BLE001 - a library's __repr__ may raise anything
        text = f"<{type(value).__name__}>"
    text = redact(text)
    return text if len(text) <= _LONGEST else text[:_LONGEST] + "\N{HORIZONTAL ELLIPSIS}"
