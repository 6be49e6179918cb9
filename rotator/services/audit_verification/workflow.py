"""Reads the files of one audit trail and verifies them."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from rotator.adapters.audit import verify
from rotator.adapters.audit.decoding import decode_lines
from rotator.adapters.audit.reader import open_audit_history
from rotator.adapters.audit.verify import VerificationReport, read_lines
from rotator.config import Config
from rotator.services.audit_verification.ledger_heads import read_ledger_heads
from rotator.services.audit_verification.legacy_fields import add_legacy_verify_fields
from rotator.services.connection import Caller


class UnreadableTrailError(Exception):
    """A file of the audit trail cannot be read or decompressed, so nothing was verified."""


@dataclass(frozen=True, slots=True)
class AuditVerificationRequest:
    """What to verify.

    Attributes:
        files: the files of one trail, in any order. "-" is standard input.
        expected_heads: digests of lines that must be in the trail.
        is_recording: whether the files are captured standard output, with other lines in between.
    """

    files: tuple[str, ...]
    expected_heads: tuple[str, ...] = ()
    is_recording: bool = False


@dataclass(frozen=True, slots=True)
class AuditVerificationResult:
    """The findings for the files of one trail."""

    files: tuple[str, ...]
    report: VerificationReport

    def to_json(self) -> dict[str, Any]:
        """Return the report as JSON values, with the fields of all releases."""
        document = self.report.to_json()
        add_legacy_verify_fields(document, self.report, self.files)
        return document


def find_configured_trail(config: Config) -> tuple[str, ...]:
    """Return the configured audit file and its rotated files, including any that are unreadable.

    Raises:
        UnreadableTrailError: the audit trail goes to standard output, or has no events here.
    """
    if (path := config.audit.path) is None:
        raise UnreadableTrailError(
            f"{config.source} sets no audit.path, so the audit trail is in the daemon's log: "
            "pipe that log into `rotator audit verify --recording -`"
        )
    trail = open_audit_history(path, since=datetime.fromtimestamp(0, UTC))
    if not (files := (*map(str, trail.files), *trail.unreadable_files)):
        raise UnreadableTrailError(
            f"there are no audit events at {path}: "
            "run this command on the machine where rotator runs, or name the files"
        )
    return files


def verify_audit_trail(
    config: Config | None,
    request: AuditVerificationRequest,
    caller: Caller,
    track_progress: Callable[[str, Iterable[bytes]], Iterable[bytes]] = lambda _, lines: lines,
) -> AuditVerificationResult:
    """Verify that a trail is unchanged and that each intent has an outcome. Return the findings.

    A problem in the trail is a finding, not an exception.

    Args:
        config: if given, the trail must also contain every line that the ledgers refer to.
        track_progress: receives the name and the lines of each file, and passes the lines on.

    Raises:
        UnreadableTrailError: a file cannot be read.
        InvalidRequestError, ServiceError: as `read_ledger_heads`.
    """

    def open_lines(name: str) -> Iterable[bytes]:
        """Return the lines of a file, or of standard input if `name` is "-"."""
        if name == "-":
            return decode_lines(sys.stdin.buffer)
        return track_progress(name, read_lines(Path(name)))

    ledger_heads = read_ledger_heads(config, caller) if config is not None else {}
    try:
        report = verify.verify_audit_trail(
            ((name, open_lines(name)) for name in request.files),
            expected_heads=request.expected_heads,
            ledger_heads=ledger_heads,
            recording=request.is_recording,
        )
    except (OSError, EOFError, zlib.error) as error:
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
        file = getattr(error, "filename", None) or ", ".join(request.files)
        raise UnreadableTrailError(f"cannot read {file}: {reason}") from None
    return AuditVerificationResult(request.files, report)
