"""Problems of a configuration: where each one is, what is wrong, and what would be right."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TypeVar, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from rotator.config.schema import ConfigTable
from rotator.config.toml_positions import KeyPath, find_line, index_key_lines
from rotator.core.formatting import format_suggestion
from rotator.redaction import redact_bytes

_BARE_KEY_PATTERN = re.compile(r"[A-Za-z0-9_-]+")

_MESSAGES_BY_ERROR_TYPE = {
    "model_type": "must be a table",
    "model_attributes_type": "must be a table",
    "tuple_type": "must be an array, in square brackets",
    "bool_type": "must be true or false",
    "int_type": "must be a whole number",
    "greater_than_equal": "must be at least {ge}",
    "less_than_equal": "must be at most {le}",
    "too_long": "must have at most {max_length} entries",
    "value_error": "{error}",
    "union_tag_not_found": 'is required with a method, as in {{ method = "approle", ... }}',
}

_EXAMPLES_BY_KEY = {
    "instance": 'instance = "prod"',
    "management_key": 'management_key = { file = "/run/secrets/management-key" }',
    "address": 'address = "https://vault.example.com:8200"',
    "auth": 'auth = { method = "token", token = { file = "/run/secrets/vault-token" } }',
    "state": 'state = "rotator/prod"',
    "token": 'token = { file = "/run/secrets/vault-token" }',
    "role_id": 'role_id = "7d1c..."',
    "secret_id": 'secret_id = { file = "/run/secrets/secret-id" }',
    "jwt": 'jwt = { file = "/run/secrets/jwt" }',
    "role": 'role = "rotator"',
    "name": 'name = "billing-api"',
    "secret": 'secret = "secret/apps/billing"',
}

TableT = TypeVar("TableT", bound=ConfigTable)


@dataclass(frozen=True, slots=True)
class ConfigProblem:
    """One thing that is wrong.

    Attributes:
        path: the key's place in the document.
        message: what is wrong and what would be right. It must not contain a secret.
        is_warning: whether the configuration can be used as it is.
    """

    path: KeyPath
    message: str
    is_warning: bool = False


def format_problems(problems: Sequence[ConfigProblem], document: str, file: str) -> tuple[str, ...]:
    """Return one line for each problem, ``FILE:LINE: KEY: MESSAGE``, in the file's order."""
    if not problems:
        return ()  # to find the lines takes as long as all else
    lines = index_key_lines(document)
    placed = [(find_line(lines, problem.path), problem) for problem in problems]
    placed.sort(key=lambda pair: (pair[0] or 0, [str(part) for part in pair[1].path]))
    told = (
        f"{file}{f':{line}' if line else ''}: {format_key_path(problem.path)}: {problem.message}"
        for line, problem in placed
    )
    # No message contains a value, but somebody may have used a secret as a key.
    return tuple(dict.fromkeys(redact_bytes(line.encode()).decode() for line in told))


def format_key_path(path: KeyPath) -> str:
    """Return a path as text, such as ``target[2].key.limit``."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            quoted = part if _BARE_KEY_PATTERN.fullmatch(part) else json.dumps(part)
            text += f".{quoted}" if text else quoted
    return text


def unknown_key_problem(path: KeyPath, known: Iterable[str]) -> ConfigProblem:
    known = sorted(known)
    question = format_suggestion(str(path[-1]), known) or f"known here: {', '.join(known)}"
    return ConfigProblem(path, f"unknown key; {question}")


def validate_table(
    model: type[TableT],
    value: object,
    path: KeyPath,
    problems: list[ConfigProblem],
    *,
    drop_invalid_values: bool = False,
) -> TableT | None:
    """Return a table as its model, or None if it cannot be used. Add its problems to the list.

    If only some keys are unknown, the table is returned without them, so that later checks find
    other mistakes as well. With `spare_bad_values`, the same goes for keys with a wrong value.
    """
    try:
        return model.model_validate(value)
    except ValidationError as error:
        details = error.errors(include_url=False, include_input=False)
    problems.extend(_convert_pydantic_error(each, model, path) for each in details)
    if not drop_invalid_values and any(each["type"] != "extra_forbidden" for each in details):
        return None
    rest = value
    for each in details:
        rest = _copy_without_key(rest, _strip_union_tags(each["loc"]))
    try:
        return model.model_validate(rest)
    except ValidationError:
        return None


def iter_table_models(annotation: object) -> Iterator[type[ConfigTable]]:
    """Yield the models in an annotation, however deep."""
    if isinstance(annotation, type) and issubclass(annotation, ConfigTable):
        yield annotation
    for argument in get_args(annotation):
        yield from iter_table_models(argument)


def _convert_pydantic_error(
    details: ErrorDetails, model: type[ConfigTable], path: KeyPath
) -> ConfigProblem:
    location = _strip_union_tags(details["loc"])
    full = (*path, *location)
    kind, context = details["type"], details.get("ctx", {})
    if kind == "missing":
        example = _EXAMPLES_BY_KEY.get(str(full[-1]))
        return ConfigProblem(full, "is required" + (f", as in {example}" if example else ""))
    if kind == "extra_forbidden":
        tables = _find_table_models(model, location[:-1])
        if any(full[-1] in each.without_effect for each in tables):
            return ConfigProblem(full, "has no effect any more: remove it", is_warning=True)
        return unknown_key_problem(full, {key for each in tables for key in each.model_fields})
    if kind == "union_tag_invalid":
        known = context["expected_tags"].replace("'", '"')
        return ConfigProblem(full, f"has an unknown method: use one of {known}")
    if kind == "literal_error":
        return ConfigProblem(full, f"must be {context['expected']}".replace("'", '"'))
    told = (
        _MESSAGES_BY_ERROR_TYPE[kind].format_map(context)
        if kind in _MESSAGES_BY_ERROR_TYPE
        else details["msg"]
    )
    return ConfigProblem(full, told)


def _strip_union_tags(location: tuple[str | int, ...]) -> KeyPath:
    """Remove what pydantic adds to a place. It is no key of the document."""
    if location[:1] == ("auth",) and len(location) > 1:
        location = ("auth", *location[2:])
    if location[:2] == ("auth", "role_id"):
        location = ("auth", "role_id", *location[3:])
    if location[:1] == ("proxy",):
        location = ("proxy", *location[2:])
    return location[:-1] if location[-1:] == ("[key]",) else location


def _copy_without_key(value: object, location: KeyPath) -> object:
    """Return a copy of a table without the key at a place."""
    if isinstance(value, dict) and location and location[0] in value:
        key = location[0]
        inner = value[key]
        rest = {name: each for name, each in value.items() if name != key}
        if len(location) > 1 and isinstance(inner, dict):
            rest[key] = _copy_without_key(inner, location[1:])
        return rest
    return value


def _find_table_models(model: type[ConfigTable], location: KeyPath) -> list[type[ConfigTable]]:
    """Return the tables that can be at a place inside a table."""
    tables = [model]
    for part in location:
        if isinstance(part, str):
            fields = [each.model_fields[part] for each in tables if part in each.model_fields]
            if fields:  # otherwise it is the name of one of several tables
                tables = [
                    found for field in fields for found in iter_table_models(field.annotation)
                ]
    return tables
