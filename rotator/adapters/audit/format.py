"""One line of the audit trail: how an event is written, and how a line is read back.

A line is a JSON object in ASCII, with its keys in a fixed order and without spaces.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import re
import secrets
from collections.abc import Iterator
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from io import BufferedIOBase
from pathlib import Path
from typing import Any, BinaryIO, cast

from rotator.errors import AuditUnavailableError
from rotator.events import EVENT_TYPES, Event
from rotator.pipes import ATOMIC_WRITE_BYTES
from rotator.redaction import redact, redact_bytes

GENESIS_DIGEST = "0" * 64
"""Stands for the line before the first one."""

MAX_LINE_BYTES = ATOMIC_WRITE_BYTES - 2
"""The most bytes in a line. A pipe takes that many, and a newline on each side, in one piece."""

MAX_READ_LINE_BYTES = 64 * 1024
"""Bytes of a line that are read. Those of the first release could be longer than `MAX_LINE_BYTES`."""

LEADING_FIELDS = (
    "ts", "chain", "seq", "prev", "event", "phase", "op", "instance", "target", "reason", "key_hash",
)  # fmt: skip
"""The keys with which every line begins, in this order. The event's own fields follow."""

TRAILING_FIELDS = ("result", "error")
"""The keys with which every line ends."""

LINE_PREFIX = b'{"ts":"'
"""The bytes with which every line begins."""

_LINE_END_PATTERN = re.compile(rb'(?:null|[^\\]")}\s*$')


@dataclass(frozen=True, slots=True)
class ChainPosition:
    """How far a chain of lines has got.

    Attributes:
        chain: the chain's random identifier.
        seq: the number of its last line, 0 before the first.
        head: the digest of that line. Before the first line: what that one names as `prev`.
    """

    chain: str
    seq: int
    head: str


def new_chain(prev: str = GENESIS_DIGEST) -> ChainPosition:
    """Return the place before the first line of a new chain."""
    return ChainPosition(secrets.token_hex(8), 0, prev)


def hash_line(line: bytes) -> str:
    """Return the SHA-256 of a line, without its newline, as 64 hex digits."""
    return hashlib.sha256(line).hexdigest()


def encode_event(
    event: Event, after: ChainPosition, *, at: datetime, instance: str
) -> tuple[bytes, ChainPosition]:
    """Return an event as the line after some place, without a newline, and the place after it.

    Everything is escaped to ASCII, so that no text from outside can end the line or move a
    terminal's cursor. What looks like a credential is masked, in each text and once more in the
    whole.

    Raises:
        AuditUnavailable: a field holds what the trail cannot hold.
    """
    seq = after.seq + 1
    written = {
        "ts": at,
        "chain": after.chain,
        "seq": seq,
        "prev": after.head,
        "event": event.name,
        "instance": instance,
    }
    values = {
        name: written[name] if name in written else getattr(event, name)
        for name in _FIELD_NAMES_BY_EVENT[type(event)]
    }
    # What an enumeration or this function wrote is not a stranger's text.
    texts = {
        name: redact(text)
        for name, text in values.items()
        if type(text) is str and name not in written
    }
    try:
        while len(line := redact_bytes(dump_canonical_json(values | texts))) > MAX_LINE_BYTES:
            longest = max(texts, key=lambda name: len(dump_canonical_json(texts[name])))
            half = len(texts[longest]) // 2
            texts[longest] = texts[longest][:half] + "\N{HORIZONTAL ELLIPSIS}"
    except (TypeError, ValueError) as error:
        raise AuditUnavailableError(
            f"cannot write {event.name} to the audit trail: {error}"
        ) from None
    return line, ChainPosition(after.chain, seq, hash_line(line))


def field_names(event: type[Event]) -> tuple[str, ...]:
    """Return the keys of an event's line in their order."""
    common = {*LEADING_FIELDS, *TRAILING_FIELDS}
    own = (field.name for field in fields(event) if field.name not in common)
    return (*LEADING_FIELDS, *own, *TRAILING_FIELDS)


_FIELD_NAMES_BY_EVENT = {event: field_names(event) for event in EVENT_TYPES}


def dump_canonical_json(value: Any) -> bytes:
    """Return a value in the one form that it has in the trail."""
    return _JSON_ENCODER.encode(value).encode()


def parse_event(line: bytes) -> dict[str, Any] | None:
    """Return a line as a record, or None if it is not a whole event.

    Every event has a time and a place in a chain. The rest is for `schema` to judge.
    """
    try:
        record: dict[str, Any] = json.loads(
            line.decode("ascii"), parse_constant=_reject_json_constant
        )
        placed = datetime.fromisoformat(record["ts"]).tzinfo and type(record["seq"]) is int
        texts = [record[name] for name in ("chain", "prev", "event")]
    except (ValueError, TypeError, KeyError, RecursionError):
        return None
    return record if placed and all(isinstance(text, str) for text in texts) else None


def open_audit_file(path: Path) -> BinaryIO:
    """Open a file of a trail to read it. One that ends in ``.gz`` is unpacked."""
    return cast("BinaryIO", gzip.open(path) if path.suffix == ".gz" else path.open("rb"))


def iter_lines(file: BinaryIO | BufferedIOBase) -> Iterator[bytes]:
    """Give the lines of a file with their newlines. Of one that is too long for an event, the beginning."""
    while line := file.readline(MAX_READ_LINE_BYTES):
        yield line
        while line and not line.endswith(b"\n"):
            line = file.readline(MAX_READ_LINE_BYTES)


def parse_position(line: bytes) -> ChainPosition | None:
    """Return the place after a line, or None if it is not a whole event."""
    record = parse_event(line)
    return ChainPosition(record["chain"], record["seq"], hash_line(line)) if record else None


def is_possible_fragment(line: bytes) -> bool:
    """Tell whether a crash can have left this of an event: its beginning, or zero bytes."""
    left = line.rstrip(b"\0\n")
    return left[: len(LINE_PREFIX)] == LINE_PREFIX[: len(left)]


def is_torn(line: bytes) -> bool:
    """Return whether a line is the beginning of one event, without its end or its newline."""
    is_complete = line.endswith(b"\n") or _LINE_END_PATTERN.search(line) is not None
    return is_possible_fragment(line) and not is_complete and line.count(LINE_PREFIX) <= 1


def format_audit_timestamp(value: object) -> str:
    """Return an instant as the lines have it."""
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise TypeError(f"{type(value).__name__} without a time zone or of no use here")
    return value.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


_JSON_ENCODER = json.JSONEncoder(
    allow_nan=False, separators=(",", ":"), default=format_audit_timestamp
)


def _reject_json_constant(constant: str) -> None:
    raise ValueError(f"{constant} is not JSON")
