"""Detects log destinations that depend on a key's name, which changes with every rotation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_MARKER_PREFIX = "rotator/"
_PREFIX_SAFE_OPERATORS = ("starts_with", "contains", "not_contains")


def uses_key_name(destination: Mapping[str, Any]) -> bool:
    """Return whether an enabled destination filters by key name, or has the name in its S3 path."""
    if destination.get("enabled") is False:
        return False
    config, filters = (
        _as_object(destination.get("config")),
        _as_object(destination.get("filter_rules")),
    )
    if "{apiKeyName}" in str(config.get("pathTemplate")):
        return True
    groups = _as_object_list(filters.get("groups")) if filters.get("enabled") is not False else []
    return any(
        _depends_on_name(rule) for group in groups for rule in _as_object_list(group.get("rules"))
    )


def _depends_on_name(rule: Mapping[str, Any]) -> bool:
    """Return whether a filter rule could stop matching when a rotation changes the key's name."""
    operator, value = rule.get("operator"), str(rule.get("value"))
    if rule.get("field") != "api_key_name" or operator in ("exists", "not_exists"):
        return False
    # Only the last part of a name that rotator gives changes from key to key.
    is_stable_prefix = value.startswith(_MARKER_PREFIX) and value.endswith("/")
    return not (is_stable_prefix and operator in _PREFIX_SAFE_OPERATORS)


def _as_object(value: object) -> Mapping[str, Any]:
    """Return the value if it is a JSON object, and otherwise an empty mapping."""
    return value if isinstance(value, dict) else {}


def _as_object_list(value: object) -> list[Mapping[str, Any]]:
    """Return a list's items with each non-object replaced by ``{}``, or ``[]`` for a non-list."""
    return [_as_object(item) for item in value] if isinstance(value, list) else []
