"""Helpers that build the ``--json`` documents, which ``docs/json.md`` describes."""

from datetime import datetime
from typing import Any

from rotator.core.formatting import format_timestamp
lazy from rotator.core.model.outcome import Outcome


def attributes_to_json(value: object, *names: str) -> Any:
    """Return the named attributes of an object as a JSON object, or None if the object is None."""
    return None if value is None else {name: _to_json_value(getattr(value, name)) for name in names}


def _to_json_value(value: object) -> object:
    """Convert a time or a string enum to a plain string. Return any other value unchanged."""
    if isinstance(value, datetime):
        return format_timestamp(value)
    return str(value) if isinstance(value, str) else value  # a StrEnum becomes a plain str


def outcome_to_json(outcome: Outcome, **fields: Any) -> dict[str, Any]:
    """Return an operation's outcome for one target as JSON, with the command's own `fields`."""
    return {
        "name": outcome.name,
        "result": str(outcome.verdict),
        **fields,
        **attributes_to_json(outcome, "reason"),
        "detail": outcome.detail or None,
    }
