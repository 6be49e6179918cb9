"""The shapes of ``--json``. ``docs/json.md`` describes them."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

from rotator.core.formatting import format_timestamp

if TYPE_CHECKING:
    from rotator.core.model.outcome import Outcome


def attributes_to_json(value: object, *names: str) -> Any:
    """Return some attributes of a value as JSON has them, or None for None."""
    return None if value is None else {name: _to_json_value(getattr(value, name)) for name in names}


def _to_json_value(value: object) -> object:
    if isinstance(value, datetime):
        return format_timestamp(value)
    return str(value) if isinstance(value, str) else value  # a member of an enumeration, too


def outcome_to_json(outcome: Outcome, **fields: Any) -> dict[str, Any]:
    """Return how a command ended for a target, with what this command says besides."""
    return {
        "name": outcome.name,
        "result": str(outcome.verdict),
        **fields,
        **attributes_to_json(outcome, "reason"),
        "detail": outcome.detail or None,
    }
