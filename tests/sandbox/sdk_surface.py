"""Extracts the key endpoints, with their field names and types, from OpenRouter's installed SDK.

`sdk_surface.json` is the extract that rotator and the sandbox were last checked against. To record
the SDK that `make drift` installed, run::

    build/drift/bin/python -m tests.sandbox.sdk_surface
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import date, datetime
from importlib.metadata import version
from pathlib import Path
from pkgutil import resolve_name
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import openrouter
from pydantic import BaseModel

EXTRACT = Path(__file__).with_suffix(".json")

Surface = dict[str, dict[str, str]]
"""The type of each field, by endpoint: ``{"GET /keys": {"200 data[].hash": "string"}}``."""

KEY_PATH = re.compile(r"(?<!/auth)/(api-)?keys?(/|$)")
"""Every endpoint with such a path is recorded, so that a new one is noticed too. `/auth` is OAuth."""

RELATED = {
    "GET /activity",
    "GET /credits",
    "GET /guardrails/policies/account",
    "GET /workspaces",
    "GET /workspaces/{workspace_ref}/budgets",
    "GET /byok",
    "GET /byok/{id}",
    "PATCH /byok/{id}",
    "GET /observability/destinations",
    "GET /observability/destinations/{id}",
    "PATCH /observability/destinations/{id}",
}
"""The other endpoints that rotator calls. Their enumerations and `config` objects are left out,
because those change with every new vendor."""

_SCALARS = {
    str: "string",
    int: "integer",
    float: "number",
    bool: "boolean",
    datetime: "date-time",
    date: "date",
    Any: "any",
}


def installed() -> Surface:
    """Return the surface of the installed SDK."""
    surface = {}
    for endpoint, source in _operations():
        if endpoint in RELATED or KEY_PATH.search(endpoint):
            surface[endpoint] = _describe(source, with_vendors=endpoint not in RELATED)
    return dict(sorted(surface.items(), key=lambda item: item[0].split()[::-1]))


def recorded() -> Surface:
    """Return the surface that is recorded in `sdk_surface.json`."""
    return json.loads(EXTRACT.read_bytes())["endpoints"]


def differences(old: Surface, new: Surface) -> list[str]:
    lines = [f"{endpoint}: endpoint removed" for endpoint in old if endpoint not in new]
    for endpoint, fields in new.items():
        if endpoint not in old:
            lines.append(f"{endpoint}: endpoint added")
            continue
        for name in sorted(old[endpoint].keys() | fields.keys()):
            before, after = old[endpoint].get(name), fields.get(name)
            if before is None:
                lines.append(f"{endpoint}: added {name} ({after})")
            elif after is None:
                lines.append(f"{endpoint}: removed {name} ({before})")
            elif before != after:
                lines.append(f"{endpoint}: changed {name} from ({before}) to ({after})")
    return lines


def _operations() -> Iterator[tuple[str, str]]:
    """Yield each endpoint with the source of its method. The SDK has no table of its endpoints."""
    for module in sorted(Path(openrouter.__file__).parent.glob("*.py")):
        for source in re.split(r"\n    (?=def |async def )", module.read_text(encoding="utf-8")):
            call = re.search(r'method="(\w+)",\s+path="([^"]+)"', source)
            if call and source.startswith("def "):
                yield f"{call[1]} {call[2]}", source


def _describe(source: str, *, with_vendors: bool) -> dict[str, str]:
    types: defaultdict[str, set[str]] = defaultdict(set)

    def add(path: str, annotation: Any) -> None:
        for name, kind in _walk(path, annotation, with_vendors=with_vendors):
            types[name].add(kind)

    if request := re.search(r"\brequest = (?:utils\.unmarshal\(\s*request,\s*)?(\w+\.\w+)", source):
        add("request ", resolve_name(f"openrouter.{request[1]}"))
    responses = r'match_response\(\s*http_res,\s*"(2\d\d)".*?unmarshal_json_response\(\s*(\w+\.\w+)'
    for status, model in re.findall(responses, source, re.DOTALL):
        add(f"{status} ", resolve_name(f"openrouter.{model}"))
    errors = sorted(set(re.findall(r'"([45]\d\d)"', source)))
    fields = {name.strip(): " | ".join(sorted(kinds)) for name, kinds in sorted(types.items())}
    return fields | {"errors": " | ".join(errors)}


def _walk(path: str, annotation: Any, *, with_vendors: bool) -> Iterator[tuple[str, str]]:
    """Yield the path and type of a value and of all values in it. A union yields each option."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    inner: list[tuple[str, Any]] = []
    if hasattr(annotation, "__value__"):  # A type alias; the SDK's generic ones mean "or null".
        if arguments:
            yield path, "null"
        inner = [(path, arguments[0] if arguments else annotation.__value__)]
    elif origin is Annotated:
        inner = [(path, arguments[0])]
    elif origin in {Union, UnionType}:
        # A plain `Optional` only marks a field that may be absent.
        inner = [(path, option) for option in arguments if option is not NoneType]
    elif origin is Literal:
        for value in arguments:
            yield path, json.dumps(value).replace('"', "'") if with_vendors else "enum"
    elif origin is list:
        yield path, "array"
        inner = [(f"{path}[]", arguments[0])]
    elif origin is dict:
        yield path, "object"
        inner = [(f"{path}.*", arguments[1])]
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield path, "object"
        annotation.model_rebuild()
        for attribute, field in annotation.model_fields.items():
            name = field.alias or attribute
            # Headers are the same for all endpoints, and only identify the calling application.
            is_header = any(getattr(marker, "header", None) for marker in field.metadata)
            if is_header or (name == "config" and not with_vendors):
                continue
            child = f"{path}{name}" if path.endswith(" ") else f"{path}.{name}"
            inner.append((child, field.annotation))
            if not field.is_required():
                yield child, "absent"
    else:
        yield path, _SCALARS.get(annotation) or _scalar_base(annotation)
    for child, child_annotation in inner:
        yield from _walk(child, child_annotation, with_vendors=with_vendors)


def _scalar_base(annotation: type) -> str:
    """The SDK accepts values beyond an enumeration through a subclass of their type."""
    bases = [_SCALARS[base] for base in annotation.__mro__ if base in _SCALARS]
    return bases[0] if bases else annotation.__name__


if __name__ == "__main__":
    source = f"OpenRouter's Python SDK, openrouter {version('openrouter')} (Apache License 2.0)"
    text = json.dumps({"source": source, "endpoints": installed()}, indent=1)
    EXTRACT.write_text(f"{text}\n", encoding="utf-8")
