"""The line format of the audit trail: encodes events and parses lines.

A line is a JSON object in ASCII, with its keys in a fixed order and without whitespace.
"""

import hashlib
import json
import re
import secrets
from collections.abc import Iterator
from datetime import UTC, datetime
from io import BufferedIOBase
from typing import Any, BinaryIO

from rotator.errors import AuditUnavailableError
from rotator.events import EVENT_TYPES, Event
from rotator.redaction import redact, redact_bytes
from rotator.structs import Frozen

GENESIS_DIGEST = "0" * 64
"""The `prev` of a line that has no predecessor."""

MAX_LINE_BYTES = 4094
"""The maximum line length. With a newline on each side, that is one atomic pipe write on Linux."""

MAX_READ_LINE_BYTES = 64 * 1024
"""The maximum length that is read. 0.1.0's lines could exceed `MAX_LINE_BYTES`."""

LEADING_FIELDS = (
    "ts", "chain", "seq", "prev", "event", "phase", "op", "instance", "target", "reason", "key_hash",
)  # fmt: skip
"""The keys with which every line begins, in this order. The event's own fields follow."""

TRAILING_FIELDS = ("result", "error")
"""The keys with which every line ends."""

LINE_PREFIX = b'{"ts":"'
"""The bytes with which every line begins."""

_LINE_END_PATTERN = re.compile(rb'(?:null|[^\\]")}\s*$')


class ChainPosition(Frozen):
    """The end of a hash chain, from which the next line continues.

    Attributes:
        chain: the chain's random identifier.
        seq: the sequence number of the last line, or 0 if the chain is empty.
        head: the digest of the last line. In an empty chain, the `prev` that the first line gets.
    """

    chain: str
    seq: int
    head: str


def new_chain(prev: str = GENESIS_DIGEST) -> ChainPosition:
    """Return the position of a new, empty chain whose first line will link to `prev`."""
    return ChainPosition(secrets.token_hex(8), 0, prev)


def hash_line(line: bytes) -> str:
    """Return the SHA-256 of a line, without its newline, as 64 hex digits."""
    return hashlib.sha256(line).hexdigest()


def encode_event(
    event: Event,
    after: ChainPosition,
    *,
    at: datetime,
    instance: str,
    max_bytes: int = MAX_LINE_BYTES,
) -> tuple[bytes, ChainPosition]:
    """Encode an event as the line that follows `after`. Return the line and the new position.

    The line has no newline. Everything is escaped to ASCII, so that untrusted text cannot end the
    line or move a terminal's cursor. Credentials are masked in each text field, and again in the
    whole line. While the line exceeds `max_bytes`, its longest text is cut in half.

    Raises:
        AuditUnavailableError: a field has a value that cannot be encoded.
    """
    seq = after.seq + 1
    envelope = {
        "ts": at,
        "chain": after.chain,
        "seq": seq,
        "prev": after.head,
        "event": event.name,
        "instance": instance,
    }
    values = {
        name: envelope[name] if name in envelope else getattr(event, name)
        for name in _FIELD_NAMES_BY_EVENT[type(event)]
    }
    # Enum values and the envelope are trusted, so only the other strings are redacted or truncated.
    texts = {
        name: redact(text)
        for name, text in values.items()
        if type(text) is str and name not in envelope
    }
    try:
        while len(line := redact_bytes(dump_canonical_json(values | texts))) > max_bytes:
            longest = max(texts, key=lambda name: len(dump_canonical_json(texts[name])))
            half = len(texts[longest]) // 2
            texts[longest] = texts[longest][:half] + "\N{HORIZONTAL ELLIPSIS}"
    except (TypeError, ValueError) as error:
        raise AuditUnavailableError(
            f"cannot write {event.name} to the audit trail: {error}"
        ) from None
    return line, ChainPosition(after.chain, seq, hash_line(line))


def field_names(event: type[Event]) -> tuple[str, ...]:
    """Return the JSON keys of an event type's line, in order."""
    common = {*LEADING_FIELDS, *TRAILING_FIELDS}
    specific = (name for name in event.__struct_fields__ if name not in common)
    return (*LEADING_FIELDS, *specific, *TRAILING_FIELDS)


_FIELD_NAMES_BY_EVENT = {event: field_names(event) for event in EVENT_TYPES}


def dump_canonical_json(value: Any) -> bytes:
    """Return a value as JSON bytes in the exact form that the audit trail uses."""
    return _JSON_ENCODER.encode(value).encode()


def parse_event(line: bytes) -> dict[str, Any] | None:
    """Parse a line, or return None if it is not a complete event.

    Only the timestamp, the chain fields and the event name are checked. `schema` validates the
    rest.
    """
    try:
        record: dict[str, Any] = json.loads(
            line.decode("ascii"), parse_constant=_reject_json_constant
        )
        has_time_and_seq = (
            datetime.fromisoformat(record["ts"]).tzinfo and type(record["seq"]) is int
        )
        texts = [record[name] for name in ("chain", "prev", "event")]
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    return record if has_time_and_seq and all(isinstance(text, str) for text in texts) else None


def iter_lines(file: BinaryIO | BufferedIOBase) -> Iterator[bytes]:
    """Yield a file's lines with their newlines, each truncated to `MAX_READ_LINE_BYTES`."""
    while line := file.readline(MAX_READ_LINE_BYTES):
        yield line
        while line and not line.endswith(b"\n"):
            line = file.readline(MAX_READ_LINE_BYTES)


def parse_position(line: bytes) -> ChainPosition | None:
    """Return the chain position after a line, or None if the line is not a complete event."""
    record = parse_event(line)
    return ChainPosition(record["chain"], record["seq"], hash_line(line)) if record else None


def is_possible_fragment(line: bytes) -> bool:
    """Return whether a crash could have left this text: the start of an event, or zero bytes."""
    fragment = line.rstrip(b"\0\n")
    return fragment[: len(LINE_PREFIX)] == LINE_PREFIX[: len(fragment)]


def is_torn(line: bytes) -> bool:
    """Return whether a line is the beginning of one event, without its end or its newline."""
    is_complete = line.endswith(b"\n") or _LINE_END_PATTERN.search(line) is not None
    return is_possible_fragment(line) and not is_complete and line.count(LINE_PREFIX) <= 1


def format_audit_timestamp(value: object) -> str:
    """Format an aware datetime as the audit trail does: RFC 3339, UTC, with microseconds.

    Raises:
        TypeError: the value is anything else. The JSON encoder calls this for all unknown types.
    """
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise TypeError(f"expected a datetime with a time zone, got {type(value).__name__}")
    return value.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


_JSON_ENCODER = json.JSONEncoder(
    allow_nan=False, separators=(",", ":"), default=format_audit_timestamp
)


def _reject_json_constant(constant: str) -> None:
    """Reject ``NaN`` and ``Infinity``, which Python's parser accepts although they are not JSON."""
    raise ValueError(f"{constant} is not JSON")
