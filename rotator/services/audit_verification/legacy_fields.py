"""Fields of ``audit verify --json`` that earlier releases had, and that scripts may still read."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rotator.adapters.audit.findings import AuditFinding
    from rotator.adapters.audit.verify import VerificationReport

_LEGACY_CHAIN_STARTS = {"earlier": "earlier", "gap": "broken", "tampered": "broken"}
# What the first release called the start of a chain at which this was found.


def add_legacy_verify_fields(
    document: dict[str, Any], report: VerificationReport, files: Iterable[str]
) -> None:
    """Add the fields that the document of ``audit verify`` had in an earlier release."""
    from rotator.adapters.audit.format import GENESIS_DIGEST, format_audit_timestamp

    places = [f"{each.file}:{each.line}" if each.line else each.file for each in report.problems]
    document["first_broken"] = places[0] if places else None
    document["files"] = list(files)
    for shown, problem in zip(document["problems"], report.problems, strict=True):
        shown["where"] = _location_to_json(problem)
    for name, kind in (("tears", "torn"), ("open", "open")):
        found = (each for each in report.findings if each.kind == kind)
        document[name] = [
            {"where": _location_to_json(each), **each.legacy_fields} for each in found
        ]
    found_at = {(each.file, each.line, each.kind) for each in report.findings}
    for shown, chain in zip(document["chains"], report.chains, strict=True):
        start = "new" if chain.prev == GENESIS_DIGEST else "linked"
        for kind, word in _LEGACY_CHAIN_STARTS.items():
            if (chain.file, chain.line, kind) in found_at:
                start = word
        shown |= {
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
