"""Validates audit lines against pydantic models that are derived from the event types."""

import inspect
import json
from datetime import datetime
from functools import cache
from typing import Annotated, Any, Literal, get_type_hints

from pydantic import BaseModel, ConfigDict, Field, ValidationError, create_model

from rotator.adapters.audit.format import dump_canonical_json, field_names
from rotator.events import EVENT_TYPES, Event, Phase, Result

_ENVELOPE_TYPES: dict[str, Any] = {
    "ts": datetime,
    "chain": str,
    "seq": Annotated[int, Field(ge=1)],
    "prev": Annotated[str, Field(pattern="^[0-9a-f]{64}$")],
    "instance": str,
}
_OUTCOME_ONLY_TYPES = {"phase": Literal[Phase.OUTCOME], "result": Result}
_STRICT_MODEL_CONFIG = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)


@cache
def event_models() -> dict[str, type[BaseModel]]:
    """Return the model of each event's line, by the event's name."""
    return {event.name: _build_event_model(event) for event in EVENT_TYPES}


def _build_event_model(event: type[Event]) -> type[BaseModel]:
    """Return a strict model that requires every field of an event's line and allows no others."""
    types = get_type_hints(event) | _ENVELOPE_TYPES | {"event": Literal[event.name]}
    if not event.is_step:
        types |= _OUTCOME_ONLY_TYPES
    fields: dict[str, Any] = {name: (types[name], ...) for name in field_names(event)}
    return create_model(
        event.__name__, __config__=_STRICT_MODEL_CONFIG, __doc__=inspect.getdoc(event), **fields
    )


def find_schema_violation(line: bytes, record: dict[str, Any]) -> str | None:
    """Return why rotator cannot have written a line, or None if the line is valid.

    `record` is the parsed line. Besides the types, this checks that the result fits the phase, and
    that the line is in canonical form.
    """
    name = record["event"]
    model = event_models().get(name)
    if model is None:
        return f"unknown event {name[:60]!a}"
    # A valid line may contain lone surrogates, which pydantic would reject.
    text = json.dumps(record, ensure_ascii=False).encode(errors="replace")
    try:
        model.model_validate_json(text)
    except ValidationError as error:
        first_error = error.errors()[0]
        return f"{name}: {'.'.join(map(str, first_error['loc']))[:60]!a}: {first_error['msg']}"
    is_intent = record["phase"] == Phase.INTENT
    if is_intent != (record["result"] is None) or (is_intent and record["error"] is not None):
        return f"{name}: an outcome must have a result, and an intent must have no result or error"
    if dump_canonical_json(record) != line or list(record) != list(model.model_fields):
        return f"{name}: the line is not in the canonical form that rotator writes"
    return None
