"""JSON fields of earlier releases. ``CHANGELOG.md`` says what replaces them."""

from __future__ import annotations

from typing import Any


def add_legacy_fields(command: str | None, document: dict[str, Any]) -> None:
    """Add the fields that a command's JSON document had in an earlier release."""
    targets = document.get("targets", ())
    match command:
        case "status":
            document["leader"] = None
            for target in targets:
                target["request"] = None
        case "run":
            for target in targets:
                target["request"] = None
        case "plan":
            for target in targets:
                target["steps"] = [] if target["change"] is None else [target["change"]]
        case "retire":
            document["retired"] = document["disabled"]
