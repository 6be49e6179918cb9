"""What many keys have in common is kept once: a daemon remembers ten thousand of them."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from functools import lru_cache
from typing import Any, TypeVar, cast

HashableT = TypeVar("HashableT", bound=Hashable)

EMPTY_MAPPING: Mapping[Any, Any] = {}
"""In place of an empty mapping."""


def intern_value(value: HashableT) -> HashableT:
    """Return an equal value that was given lately, or else this one."""
    return cast("HashableT", _get_cached_instance(value))


@lru_cache(maxsize=256, typed=True)
def _get_cached_instance(value: Hashable) -> Hashable:
    return value
