"""How much Vault takes as one secret."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

MAX_SECRET_ENTRIES = 10_000
"""Entries of an object: of the secret's fields, for example."""

MAX_SECRET_BYTES = 1024 * 1024 - 4096
"""Bytes of JSON: 1 MiB, less what Vault stores beside them."""

MAX_SECRET_BYTES_ON_CONSUL = MAX_SECRET_BYTES // 3
"""Consul takes half as much, and Vault sends it as base64."""


def measure_json_bytes(data: Any) -> int:
    """Return how many bytes something takes in Vault."""
    return len(json.dumps(data, separators=(",", ":"), ensure_ascii=False).encode())


def fits_in_secret(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Tell whether Vault takes a secret's new entries. It does if there are not more than before."""
    most, largest = (
        max(MAX_SECRET_ENTRIES, len(before)),
        max(MAX_SECRET_BYTES, measure_json_bytes(before)),
    )
    return len(after) <= most and measure_json_bytes(after) <= largest


def split_into_chunks(
    fields: Mapping[str, Mapping[str, Any]], overhead_bytes: int, max_bytes: int = MAX_SECRET_BYTES
) -> Iterator[dict[str, dict[str, Any]]]:
    """Yield fields in as many parts as their entries need, at least one. Each part has all fields.

    Args:
        fields: the entries of each by name. Those of the first field come first.
        overhead_bytes: bytes that each part's secret has beside them.
        max_bytes: bytes of a part.
    """
    part: dict[str, dict[str, Any]] = {field: {} for field in fields}
    size = overhead_bytes
    for field, entries in fields.items():
        for name, entry in entries.items():
            more = measure_json_bytes({name: entry})
            full = len(part[field]) == MAX_SECRET_ENTRIES or size + more > max_bytes
            if full and any(part.values()):
                yield part
                part, size = {each: {} for each in fields}, overhead_bytes
            part[field][name] = entry
            size += more
    yield part
