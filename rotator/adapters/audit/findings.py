"""What the verification of an audit trail can find."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any


class AuditFindingKind(StrEnum):
    """What was found. ``docs/audit.md`` explains each."""

    TAMPERED = "tampered"
    GAP = "gap"
    CUT = "cut"
    INVALID = "invalid"
    UNREADABLE = "unreadable"
    UNPAIRED = "unpaired"
    TORN = "torn"
    OPEN = "open"
    EARLIER = "earlier"


INFORMATIONAL_KINDS = frozenset(
    {AuditFindingKind.TORN, AuditFindingKind.OPEN, AuditFindingKind.EARLIER}
)
"""What is worth knowing, but does not mean that something is wrong."""


@dataclass(frozen=True, slots=True)
class AuditFinding:
    """Something found in a line of a file. Line 0 is the file as a whole.

    Attributes:
        legacy_fields: what the JSON document of the first release said of it as well.
    """

    file: str
    line: int
    kind: AuditFindingKind
    detail: str
    legacy_fields: Mapping[str, Any] = field(default_factory=dict, compare=False)

    def __str__(self) -> str:
        """Return the finding in one line."""
        return f"{self.file}:{self.line}: {self.kind}: {self.detail}"

    def to_json(self) -> dict[str, Any]:
        return {"file": self.file, "line": self.line, "kind": self.kind, "detail": self.detail}
