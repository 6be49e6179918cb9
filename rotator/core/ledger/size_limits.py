"""How much Vault takes as one secret."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

MOST_ENTRIES = 10_000
"""Entries of an object: of the secret's fields, for example."""

LARGEST = 1024 * 1024 - 4096
"""Bytes of JSON: 1 MiB, less what Vault stores beside them."""

ON_CONSUL = LARGEST // 3
"""Consul takes half as much, and Vault sends it as base64."""


def size_of(data: Any) -> int:
    """Return how many bytes something takes in Vault."""
    return len(json.dumps(data, separators=(",", ":"), ensure_ascii=False).encode())


def has_room(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Tell whether Vault takes a secret's new entries. It does if there are not more than before."""
    most, largest = max(MOST_ENTRIES, len(before)), max(LARGEST, size_of(before))
    return len(after) <= most and size_of(after) <= largest


def in_parts(
    fields: Mapping[str, Mapping[str, Any]], beside: int, largest: int = LARGEST
) -> Iterator[dict[str, dict[str, Any]]]:
    """Yield fields in as many parts as their entries need, at least one. Each part has all fields.

    Args:
        fields: the entries of each by name. Those of the first field come first.
        beside: bytes that each part's secret has beside them.
        largest: bytes of a part.
    """
    part: dict[str, dict[str, Any]] = {field: {} for field in fields}
    size = beside
    for field, entries in fields.items():
        for name, entry in entries.items():
            more = size_of({name: entry})
            full = len(part[field]) == MOST_ENTRIES or size + more > largest
            if full and any(part.values()):
                yield part
                part, size = {each: {} for each in fields}, beside
            part[field][name] = entry
            size += more
    yield part
