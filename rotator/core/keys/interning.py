"""Interning of values that many keys have in common, to save memory with thousands of keys."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from functools import lru_cache
from typing import Any, TypeVar, cast

HashableT = TypeVar("HashableT", bound=Hashable)

EMPTY_MAPPING: Mapping[Any, Any] = {}
"""A shared empty mapping. It must not be modified."""


def intern_value(value: HashableT) -> HashableT:
    """Return a recently interned instance that equals the value, or else the value itself."""
    return cast("HashableT", _get_cached_instance(value))


@lru_cache(maxsize=256, typed=True)
def _get_cached_instance(value: Hashable) -> Hashable:
    """Return the cached equal value. `lru_cache` does the work: a new value is added to it."""
    return value
