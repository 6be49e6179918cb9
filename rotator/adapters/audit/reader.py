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

from rotator.adapters.audit.decoding import unsupported_format
from rotator.adapters.audit.format import (
    BEGINNING,
    GENESIS,
    LONGEST_READ,
    dump,
    is_torn,
    lines_in,
    opened,
    parse,
    place_of,
    timestamp,
)
from rotator.adapters.audit.recording import resembles_event
from rotator.core.encodings import wide_encoding

_NEAR = 64 * 1024
"""Bytes that are rather read than searched."""

_HEAD = 100
"""Lines in which a file of a trail must have an event."""

_STAMP = slice(7, 34)
"""Where a line has its time. As texts, times are in their order."""

_LINE_ENDS = (b"}\n", b"}\r\n")
_INTENT = b'"phase":"intent"'
_OF_A_LEDGER = b'"event":"ledger.change"'
_DONE = b'"result":"done","error":null}'

_VERIFY = "run `rotator audit verify` on it"


@dataclass(frozen=True, slots=True)
class Past:
    """Lines of a trail from some time on.

    Attributes:
        since: that time, as lines have it.
        files: those that can hold it, the oldest first.
        begins: the time of the oldest line that there is, or None.
        whole: whether nothing was written before that.
        unread: files that cannot be read, wholly or in part, with the cause and the remedy. It grows
            while lines are read.
    """

    since: bytes
    files: tuple[Path, ...]
    begins: datetime | None
    whole: bool
    unread: dict[str, str]

    def outcomes(
        self,
        targets: Collection[str] = (),
        changes: Collection[str] = (),
        most: float = inf,
        keys: Collection[str] = (),
    ) -> Iterator[dict[str, Any]]:
        """Give the outcomes, the oldest first.

        Args:
            targets: only those of these targets, or all.
            changes: which changes of ledgers to give if they succeeded. There are very many.
            most: read at most so many bytes from the end, and no packed file.
            keys: only those of keys with these hashes, or all.
        """
        names = [b'"target":' + dump(each) for each in targets]
        names += [b'"key_hash":' + dump(each) for each in keys]
        wanted = [b'"change":' + dump(each) for each in changes]

        def is_wanted(line: bytes) -> bool:
            if _INTENT in line or line[_STAMP] < self.since:
                return False
            if names and not any(name in line for name in names):
                return False
            bookkeeping = _OF_A_LEDGER in line and _DONE in line
            return not bookkeeping or any(change in line for change in wanted)

        for path, begin in self._parts(most):
            try:
                with opened(path) as file:
                    if path.suffix != ".gz":
                        _seek(file, max(begin, _place(file, path.stat().st_size, self.since)))
                    for line in lines_in(file):
                        # Parsing is slow, so lines that look intact are filtered as text first.
                        intact = line.startswith(BEGINNING) and line.endswith(_LINE_ENDS)
                        if intact and not is_wanted(line):
                            continue
                        record = parse(line.rstrip(b"\n"))
                        if record is None and line.strip() and not is_torn(line):
                            self.unread[str(path)] = f"some lines are not audit events: {_VERIFY}"
                        elif record is not None and (intact or is_wanted(line.lstrip())):
                            yield record
            except (OSError, EOFError, zlib.error) as error:
                self.unread[str(path)] = _why(error)

    def _parts(self, most: float) -> list[tuple[Path, int]]:
        """Return the files to read, and from where on."""
        parts: list[tuple[Path, int]] = []
        for path in reversed(self.files):
            size = path.stat().st_size if most < inf else 0
            if most <= 0 or (most < inf and path.suffix == ".gz"):
                break
            parts.append((path, int(max(0, size - most)) if size else 0))
            most -= size
        return parts[::-1]


def past(path: Path, since: datetime) -> Past:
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
            with opened(each) as file:
                head = list(islice(lines_in(file), _HEAD))
        except FileNotFoundError:  # it was just renamed, or there is none
            continue
        except (OSError, EOFError, zlib.error) as error:
            unread[str(each)] = _why(error)
        else:
            if line := next((line for line in head if parse(line.rstrip(b"\n"))), None):
                found.setdefault(line, each)  # a copy begins with the same line
            elif cause := _why_no_events(b"".join(head), is_current=each == path):
                unread[str(each)] = cause
    lines, stamp = sorted(found, key=lambda line: line[_STAMP]), timestamp(since).encode()
    first = parse(lines[0].rstrip(b"\n")) if lines else None
    earlier = sum(line[_STAMP] <= stamp for line in lines)
    return Past(
        since=stamp,
        files=tuple(found[line] for line in lines[max(0, earlier - 1) :]),
        begins=datetime.fromisoformat(first["ts"]) if first else None,
        whole=first is not None and first["prev"] == GENESIS,
        unread=unread,
    )


def _why_no_events(head: bytes, *, is_current: bool) -> str | None:
    """Return why a file that begins with `head` is unreadable, or None if it has nothing to read.

    A file with a similar name, such as `audit.jsonl.lock`, need not belong to the trail.
    """
    if not head or is_torn(head):
        return None
    if file_format := unsupported_format(head):
        return f"it is {file_format}"
    if not is_current and not resembles_event(head):
        return None
    if encoding := wide_encoding(head):
        return f"it is encoded as {encoding.upper()}: convert it to UTF-8"
    return f"no audit events found: {_VERIFY}"


def head_of_renamed(path: Path) -> str:
    """Return the digest of a trail's last line before its file was renamed; 64 zeros if there is none."""
    head = GENESIS
    for newest in past(path, datetime.max.replace(tzinfo=UTC)).files:
        with suppress(OSError, EOFError, zlib.error), opened(newest) as file:
            if newest.suffix != ".gz":
                _seek(file, max(0, newest.stat().st_size - LONGEST_READ))
            for line in lines_in(file):
                place = place_of(line.rstrip(b"\n"))
                head = place.head if place is not None else head
    return head


def _place(file: BinaryIO, size: int, since: bytes) -> int:
    """Return a place shortly before the first line of some time."""
    low, high = 0, size
    while high - low > _NEAR:
        middle = (low + high) // 2
        _seek(file, middle)
        line = next(lines_in(file), b"")
        if parse(line.rstrip(b"\n")) and line[_STAMP] < since:
            low = middle
        else:
            high = middle
    return low


def _seek(file: BinaryIO, place: int) -> None:
    """Go to the first line that begins after a place, or to the start."""
    file.seek(place)
    if place:
        next(lines_in(file), None)


def _why(error: Exception) -> str:
    cause = getattr(error, "strerror", None) or str(error)
    if isinstance(error, PermissionError):
        return f"{cause}: run this as root or as rotator's user"
    return cause
