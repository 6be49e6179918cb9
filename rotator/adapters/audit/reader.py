"""Reads a trail back from some time on: its file, and those that it was renamed to.

Only as much is read as can hold that time. A plain file is searched by its timestamps.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from math import inf
from pathlib import Path
from typing import Any, BinaryIO

from rotator.adapters.audit.decoding import describe_unsupported_format
from rotator.adapters.audit.format import (
    GENESIS_DIGEST,
    LINE_PREFIX,
    MAX_READ_LINE_BYTES,
    dump_canonical_json,
    format_audit_timestamp,
    is_torn,
    iter_lines,
    open_audit_file,
    parse_event,
    parse_position,
)
from rotator.adapters.audit.recording import resembles_event
from rotator.core.encodings import detect_wide_encoding

_LINEAR_SCAN_BYTES = 64 * 1024
"""Bytes that are rather read than searched."""

_MAX_SNIFF_LINES = 100
"""Lines in which a file of a trail must have an event."""

_TIMESTAMP_SLICE = slice(7, 34)
"""Where a line has its time. As texts, times are in their order."""

_LINE_ENDS = (b"}\n", b"}\r\n")
_INTENT_MARKER = b'"phase":"intent"'
_LEDGER_CHANGE_MARKER = b'"event":"ledger.change"'
_SUCCESS_MARKER = b'"result":"done","error":null}'

_VERIFY_HINT = "run `rotator audit verify` on it"


@dataclass(frozen=True, slots=True)
class AuditHistory:
    """Lines of a trail from some time on.

    Attributes:
        since: that time, as lines have it.
        files: those that can hold it, the oldest first.
        oldest_event_at: the time of the oldest line that there is, or None.
        is_complete: whether nothing was written before that.
        unreadable_files: files that cannot be read, wholly or in part, with the cause and the remedy. It grows
            while lines are read.
    """

    since: bytes
    files: tuple[Path, ...]
    oldest_event_at: datetime | None
    is_complete: bool
    unreadable_files: dict[str, str]

    def read_outcomes(
        self,
        targets: Collection[str] = (),
        changes: Collection[str] = (),
        max_bytes: float = inf,
        keys: Collection[str] = (),
    ) -> Iterator[dict[str, Any]]:
        """Give the outcomes, the oldest first.

        Args:
            targets: only those of these targets, or all.
            changes: which changes of ledgers to give if they succeeded. There are very many.
            max_bytes: read at most so many bytes from the end, and no packed file.
            keys: only those of keys with these hashes, or all.
        """
        names = [b'"target":' + dump_canonical_json(each) for each in targets]
        names += [b'"key_hash":' + dump_canonical_json(each) for each in keys]
        wanted = [b'"change":' + dump_canonical_json(each) for each in changes]

        def is_wanted(line: bytes) -> bool:
            if _INTENT_MARKER in line or line[_TIMESTAMP_SLICE] < self.since:
                return False
            if names and not any(name in line for name in names):
                return False
            bookkeeping = _LEDGER_CHANGE_MARKER in line and _SUCCESS_MARKER in line
            return not bookkeeping or any(change in line for change in wanted)

        for path, begin in self._select_file_ranges(max_bytes):
            try:
                with open_audit_file(path) as file:
                    if path.suffix != ".gz":
                        _seek_to_next_line(
                            file,
                            max(begin, _bisect_by_timestamp(file, path.stat().st_size, self.since)),
                        )
                    for line in iter_lines(file):
                        # Parsing is slow, so lines that look intact are filtered as text first.
                        intact = line.startswith(LINE_PREFIX) and line.endswith(_LINE_ENDS)
                        if intact and not is_wanted(line):
                            continue
                        record = parse_event(line.rstrip(b"\n"))
                        if record is None and line.strip() and not is_torn(line):
                            self.unreadable_files[str(path)] = (
                                f"some lines are not audit events: {_VERIFY_HINT}"
                            )
                        elif record is not None and (intact or is_wanted(line.lstrip())):
                            yield record
            except (OSError, EOFError, zlib.error) as error:
                self.unreadable_files[str(path)] = _describe_read_error(error)

    def _select_file_ranges(self, most: float) -> list[tuple[Path, int]]:
        """Return the files to read, and from where on."""
        parts: list[tuple[Path, int]] = []
        for path in reversed(self.files):
            size = path.stat().st_size if most < inf else 0
            if most <= 0 or (most < inf and path.suffix == ".gz"):
                break
            parts.append((path, int(max(0, size - most)) if size else 0))
            most -= size
        return parts[::-1]


def open_audit_history(path: Path, since: datetime) -> AuditHistory:
    """Find the lines of a trail from some time on."""
    unread: dict[str, str] = {}
    found: dict[bytes, Path] = {}
    try:
        names = (f"{path.name}.", f"{path.name}-")
        beside = sorted(each for each in path.parent.iterdir() if each.name.startswith(names))
    except OSError:
        beside = []  # the file itself may be readable all the same
    for each in (path, *beside):
        try:
            with open_audit_file(each) as file:
                head = list(islice(iter_lines(file), _MAX_SNIFF_LINES))
        except FileNotFoundError:  # it was just renamed, or there is none
            continue
        except (OSError, EOFError, zlib.error) as error:
            unread[str(each)] = _describe_read_error(error)
        else:
            if line := next((line for line in head if parse_event(line.rstrip(b"\n"))), None):
                found.setdefault(line, each)  # a copy begins with the same line
            elif cause := _explain_missing_events(b"".join(head), is_current=each == path):
                unread[str(each)] = cause
    lines, stamp = (
        sorted(found, key=lambda line: line[_TIMESTAMP_SLICE]),
        format_audit_timestamp(since).encode(),
    )
    first = parse_event(lines[0].rstrip(b"\n")) if lines else None
    earlier = sum(line[_TIMESTAMP_SLICE] <= stamp for line in lines)
    return AuditHistory(
        since=stamp,
        files=tuple(found[line] for line in lines[max(0, earlier - 1) :]),
        oldest_event_at=datetime.fromisoformat(first["ts"]) if first else None,
        is_complete=first is not None and first["prev"] == GENESIS_DIGEST,
        unreadable_files=unread,
    )


def _explain_missing_events(head: bytes, *, is_current: bool) -> str | None:
    """Return why a file that begins with `head` is unreadable, or None if it has nothing to read.

    A file with a similar name, such as `audit.jsonl.lock`, need not belong to the trail.
    """
    if not head or is_torn(head):
        return None
    if file_format := describe_unsupported_format(head):
        return f"it is {file_format}"
    if not is_current and not resembles_event(head):
        return None
    if encoding := detect_wide_encoding(head):
        return f"it is encoded as {encoding.upper()}: convert it to UTF-8"
    return f"no audit events found: {_VERIFY_HINT}"


def find_rotated_file_head(path: Path) -> str:
    """Return the digest of a trail's last line before its file was renamed; 64 zeros if there is none."""
    head = GENESIS_DIGEST
    for newest in open_audit_history(path, datetime.max.replace(tzinfo=UTC)).files:
        with suppress(OSError, EOFError, zlib.error), open_audit_file(newest) as file:
            if newest.suffix != ".gz":
                _seek_to_next_line(file, max(0, newest.stat().st_size - MAX_READ_LINE_BYTES))
            for line in iter_lines(file):
                place = parse_position(line.rstrip(b"\n"))
                head = place.head if place is not None else head
    return head


def _bisect_by_timestamp(file: BinaryIO, size: int, since: bytes) -> int:
    """Return a place shortly before the first line of some time."""
    low, high = 0, size
    while high - low > _LINEAR_SCAN_BYTES:
        middle = (low + high) // 2
        _seek_to_next_line(file, middle)
        line = next(iter_lines(file), b"")
        if parse_event(line.rstrip(b"\n")) and line[_TIMESTAMP_SLICE] < since:
            low = middle
        else:
            high = middle
    return low


def _seek_to_next_line(file: BinaryIO, place: int) -> None:
    """Go to the first line that begins after a place, or to the start."""
    file.seek(place)
    if place:
        next(iter_lines(file), None)


def _describe_read_error(error: Exception) -> str:
    cause = getattr(error, "strerror", None) or str(error)
    if isinstance(error, PermissionError):
        return f"{cause}: run this as root or as rotator's user"
    return cause
