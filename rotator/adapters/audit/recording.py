"""Extracts audit events from logs, in which a collector has prefixed or quoted each line.

Events are found by their fixed beginning, not by a list of log formats, so any prefix works.
"""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from rotator.adapters.audit.format import LINE_PREFIX, MAX_READ_LINE_BYTES, parse_event
from rotator.structs import Frozen

_QUOTED_LINE_PREFIX = re.compile(rb'\{\\+"ts\\+":')
_REST_OF_STRING = re.compile(rb'(?:[^"\\]|\\.)*+"')
_MAX_QUOTING_DEPTH = 3
_CRI_PREFIX = re.compile(rb"\d{4}-\S+ (stdout|stderr) ([PF]) ")
_POSITION_PATTERN = re.compile(rb'\{"ts":"[^"]*","chain":"(\w+)","seq":(\d{1,18}),')
_EVENT_FIELD = re.compile(
    rb"chain\W{1,20}[0-9a-f]{16}\b"
    rb"|prev\W{1,20}[0-9a-f]{64}"
    rb"|phase\W{1,20}(?:intent|outcome)\b"
    # Other programs also begin their log lines with "ts", so that alone is not enough.
    rb'|\{"ts":"[^"]*(?:$|","chain")'
)
_DECODER = json.JSONDecoder()


class LogLine(Frozen):
    """One line of a log, split into events and other text.

    Attributes:
        events: each event's original text and its parsed fields.
        rest: the remaining text, such as a prefix or a log message.
    """

    events: tuple[tuple[bytes, dict[str, Any]], ...]
    rest: bytes


def split_log_line(line: bytes, quoting: int = _MAX_QUOTING_DEPTH) -> LogLine:
    """Return a line's events and its remaining text.

    Events in JSON strings, as in Docker's json-file logs, are found too. `quoting` is the maximum
    number of times that a quoted event is unquoted.
    """
    if line.startswith(LINE_PREFIX) and line.endswith(b"}") and (record := parse_event(line)):
        return LogLine(((line, record),), b"")
    if quoting and (unquoted := _unquote_first_event(line)) is not None:
        return split_log_line(unquoted, quoting - 1)
    rest, *candidates = line.split(LINE_PREFIX)
    events = []
    for candidate in candidates:
        text = LINE_PREFIX + candidate
        with suppress(ValueError, RecursionError):
            _, end = _DECODER.raw_decode(text.decode("latin-1"))
            if record := parse_event(text[:end]):
                events.append((text[:end], record))
                text = text[end:]
        rest += text
    return LogLine(tuple(events), rest)


def _unquote_first_event(line: bytes) -> bytes | None:
    """Return the line with its first quoted event unquoted, or None if it has none."""
    start = _QUOTED_LINE_PREFIX.search(line)
    # An event may quote another event in its own text, for example in an operator's note.
    if start is None or LINE_PREFIX in line[: start.start()]:
        return None
    string = _REST_OF_STRING.match(line, start.start())
    if string is None:
        return None
    try:
        text: str = json.loads(b'"' + string[0])
    except ValueError:
        return None
    return line[: string.start()] + text.encode(errors="replace") + line[string.end() :]


def resembles_event(text: bytes) -> bool:
    """Return whether text looks like part of an audit event, even a damaged or reformatted one.

    This heuristic looks for a `chain`, `prev` or `phase` field with a plausible value, however it
    is quoted, or for the start of an event's JSON line. A field name alone does not match. The
    text may be UTF-8, UTF-16 or UTF-32; base64 and compressed data are not decoded.
    """
    forms = [text]
    if not text.isascii():  # UTF-8 that was appended to a UTF-16 file, and decoded as UTF-16
        decoded = text.decode(errors="replace")
        forms += [decoded.encode("utf-16-le"), decoded.encode("utf-16-be")]
    return any(_EVENT_FIELD.search(form.replace(b"\0", b"")) for form in forms)


def parse_fragment_position(text: bytes) -> tuple[str, int] | None:
    """Return the chain and sequence number of an incomplete event, if it still has them."""
    match = _POSITION_PATTERN.search(text)
    return (match[1].decode(), int(match[2])) if match else None


def join_partial_lines(lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield lines with their numbers, joining those that a container runtime (CRI) split."""
    partial: dict[bytes, tuple[int, bytes]] = {}
    for number, line in enumerate(lines, 1):
        prefix = _CRI_PREFIX.match(line)
        if prefix is None:
            yield number, line
            continue
        stream, tag = prefix.groups()
        first, text = partial.pop(stream, (number, b""))
        text += line[prefix.end() :]
        if tag == b"P" and len(text) < MAX_READ_LINE_BYTES:
            partial[stream] = first, text.removesuffix(b"\n")
        else:
            yield first, text
    yield from partial.values()
