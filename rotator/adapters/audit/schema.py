"""What a line of the audit trail can be: pydantic's models, derived from the types of the events."""

from __future__ import annotations

import inspect
import json
from datetime import datetime
from functools import cache
from typing import Annotated, Any, Literal, get_type_hints

from pydantic import BaseModel, ConfigDict, Field, ValidationError, create_model

from rotator.adapters.audit.format import dump, field_names
from rotator.events import CATALOGUE, Event, Phase, Result

_PLACE: dict[str, Any] = {
    "ts": datetime,
    "chain": str,
    "seq": Annotated[int, Field(ge=1)],
    "prev": Annotated[str, Field(pattern="^[0-9a-f]{64}$")],
    "instance": str,
}
_ONCE = {"phase": Literal[Phase.OUTCOME], "result": Result}
_STRICT = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)


@cache
def models() -> dict[str, type[BaseModel]]:
    """Return the model of each event's line, by the event's name."""
    return {event.name: _model(event) for event in CATALOGUE}


def _model(event: type[Event]) -> type[BaseModel]:
    types = get_type_hints(event) | _PLACE | {"event": Literal[event.name]}
    if not event.step:
        types |= _ONCE
    fields: dict[str, Any] = {name: (types[name], ...) for name in field_names(event)}
    return create_model(event.__name__, __config__=_STRICT, __doc__=inspect.getdoc(event), **fields)


def complaint(line: bytes, record: dict[str, Any]) -> str | None:
    """Return why rotator cannot have written a line, or None. The record is what the line holds."""
    name = record["event"]
    model = models().get(name)
    if model is None:
        return f"there is no event {name[:60]!a}"
    # A line may hold halves of surrogate pairs, which pydantic takes for an error.
    text = json.dumps(record, ensure_ascii=False).encode(errors="replace")
    try:
        model.model_validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        return f"{name}: {'.'.join(map(str, first['loc']))[:60]!a}: {first['msg']}"
    intent = record["phase"] == Phase.INTENT
    if intent != (record["result"] is None) or (intent and record["error"] is not None):
        return f"{name}: an outcome has a result, and an intent has neither that nor an error"
    if dump(record) != line or list(record) != list(model.model_fields):
        return f"{name}: rotator writes the same in another form"
    return None
