"""Fields of ``audit verify --json`` that earlier releases had, and that scripts may still read."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rotator.adapters.audit.findings import AuditFinding
    from rotator.adapters.audit.verify import VerificationReport

_LEGACY_CHAIN_STARTS = {"earlier": "earlier", "gap": "broken", "tampered": "broken"}
"""By the kind of finding at a chain's first line, the first release's value for ``start``."""


def add_legacy_verify_fields(
    document: dict[str, Any], report: VerificationReport, files: Iterable[str]
) -> None:
    """Add the fields of earlier releases to the JSON document of ``audit verify``, in place."""
    from rotator.adapters.audit.format import GENESIS_DIGEST, format_audit_timestamp

    locations = [
        f"{problem.file}:{problem.line}" if problem.line else problem.file
        for problem in report.problems
    ]
    document["first_broken"] = locations[0] if locations else None
    document["files"] = list(files)
    for entry, problem in zip(document["problems"], report.problems, strict=True):
        entry["where"] = _location_to_json(problem)
    for name, kind in (("tears", "torn"), ("open", "open")):
        findings = (finding for finding in report.findings if finding.kind == kind)
        document[name] = [
            {"where": _location_to_json(finding), **finding.legacy_fields} for finding in findings
        ]
    finding_locations = {(finding.file, finding.line, finding.kind) for finding in report.findings}
    for entry, chain in zip(document["chains"], report.chains, strict=True):
        start = "new" if chain.prev == GENESIS_DIGEST else "linked"
        for kind, legacy_start in _LEGACY_CHAIN_STARTS.items():
            if (chain.file, chain.line, kind) in finding_locations:
                start = legacy_start
        entry |= {
            "first_line": chain.line,
            "first_seq": chain.seq,
            "last_seq": chain.last.seq,
            "first_ts": format_audit_timestamp(chain.since),
            "last_ts": format_audit_timestamp(chain.until),
            "prev": chain.prev,
            "start": start,
        }


def _location_to_json(finding: AuditFinding) -> dict[str, Any]:
    return {"file": finding.file, "line": finding.line}
