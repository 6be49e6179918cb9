"""Finds the fields of a key object that this version does not know and that look like settings.

Only names and Boolean values are kept, because any other unknown value may be confidential.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rotator.core.keys.interning import intern_value
from rotator.core.keys.model import UnknownSetting

_KNOWN_FIELDS = frozenset(
    {
        "creator_user_id",
        "disabled",
        "external_user",
        "hash",
        "include_byok_in_limit",
        "label",
        "limit",
        "limit_reset",
        "name",
        "tags",
        "workspace_id",
    }
)
"""Known fields that `_NON_SETTING_NAME_PATTERN` does not match anyway."""

_NON_SETTING_NAME_PATTERN = re.compile(
    r"(^|_)(usage|used|spent|remaining|count|stats|last|first|recent|created|updated)(_|$)"
    r"|^(total|num)_|_(at|total|timestamp)$"
)
"""Names of counters and timestamps, and of other facts that a key acquires through use."""

_LIMIT_NAME_PATTERN = re.compile(r"^(max|min)_|(^|_)(limit|cap)$")
"""Names of settings such as ``max_request_count``, whatever else they contain."""

_FIELD_NAME_PATTERN = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,47}")
_TIMESTAMP_PATTERN = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d")
_MAX_DEPTH = 4


def find_unknown_settings(entry: Mapping[str, Any]) -> frozenset[UnknownSetting]:
    """Return the unknown fields of a key that have a value and may be settings."""
    return intern_value(
        frozenset(
            UnknownSetting(name, entry[name] if isinstance(entry[name], bool) else None)
            for name in entry.keys() - _KNOWN_FIELDS
            if _may_be_setting(name) and _has_value(entry[name], _MAX_DEPTH)
        )
    )


def _may_be_setting(name: str) -> bool:
    """Return whether a field's name suggests a setting, as opposed to a counter or timestamp."""
    if not _FIELD_NAME_PATTERN.fullmatch(name):
        return False
    return (
        _LIMIT_NAME_PATTERN.search(name) is not None
        or _NON_SETTING_NAME_PATTERN.search(name) is None
    )


def _has_value(value: Any, levels: int) -> bool:
    """Return whether a value is, or contains, anything but null, an empty value or a timestamp.

    Zero counts as a value, so that a counter that starts at zero on a new key is not reported as
    missing there.

    `levels` is how many levels of nested objects are searched. A deeper object counts as a value.
    """
    if isinstance(value, dict) and levels:
        return any(_has_value(inner, levels - 1) for inner in value.values())
    if isinstance(value, str):
        return bool(value) and not _TIMESTAMP_PATTERN.match(value)
    return value is not None and value != []
