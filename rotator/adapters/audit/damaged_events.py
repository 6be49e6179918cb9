"""Keeps damaged events from the end of an audit file in a copy beside that file."""

import glob
from pathlib import Path

from rotator.adapters.audit.format import hash_line, is_torn, parse_event
from rotator.adapters.audit.recording import resembles_event
from rotator.regular_files import write_atomically

_DIGEST_CHARS = 12
_SUFFIX_PATTERN = ".damaged-" + "[0-9a-f]" * _DIGEST_CHARS


def find_damaged_events(tail: bytes) -> bytes:
    """Return the part of the text after a file's last event that is evidence, or nothing.

    That part is the whole text without the remains of a crash, if it resembles an event.
    """
    lines, newline, last_line = tail.rpartition(b"\n")
    is_from_crash = is_torn(last_line) or parse_event(last_line) is not None
    damaged = lines + newline if is_from_crash else tail
    return damaged if resembles_event(damaged) else b""


def save_damaged_events(audit_file: Path, events: bytes) -> Path:
    """Write events durably to a private copy, and return its path. Raises `OSError`."""
    # With the digest in the name, a repetition after a crash leaves no second copy.
    copy = Path(f"{audit_file}.damaged-{hash_line(events)[:_DIGEST_CHARS]}")
    with write_atomically(copy) as file:
        file.write(events)
    return copy


def is_damaged_copy(path: Path) -> bool:
    """Return whether a file has the name of a copy of damaged events."""
    return path.match(f"*{_SUFFIX_PATTERN}")


def find_damaged_copies(path: Path) -> list[Path]:
    """Return the copies of damaged events beside an audit file. For a copy, return only itself."""
    suffix = "" if is_damaged_copy(path) else _SUFFIX_PATTERN
    return list(path.parent.glob(glob.escape(path.name) + suffix))
