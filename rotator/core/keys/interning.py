"""What many keys have in common is kept once: a daemon remembers ten thousand of them."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from functools import lru_cache
from typing import Any, TypeVar, cast

Value = TypeVar("Value", bound=Hashable)

NONE: Mapping[Any, Any] = {}
"""In place of an empty mapping."""


def once(value: Value) -> Value:
    """Return an equal value that was given lately, or else this one."""
    return cast("Value", _first(value))


@lru_cache(maxsize=256, typed=True)
def _first(value: Hashable) -> Hashable:
    return value
