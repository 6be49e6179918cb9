"""Vault's size limits for one secret, and helpers to stay within them."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

MAX_SECRET_ENTRIES = 10_000
"""Maximum number of entries in one JSON object, such as the fields of a secret."""

MAX_SECRET_BYTES = 1024 * 1024 - 4096
"""Maximum size of a secret's JSON: 1 MiB, minus room for Vault's own metadata."""

MAX_SECRET_BYTES_ON_CONSUL = MAX_SECRET_BYTES // 3
"""Maximum size with Consul storage, whose limit is half as large and applies after base64."""


def measure_json_bytes(data: Any) -> int:
    """Return the size of a value as compact UTF-8 JSON, which is how Vault stores it."""
    return len(json.dumps(data, separators=(",", ":"), ensure_ascii=False).encode())


def fits_in_secret(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Return whether a secret's new content is within the size limits.

    If the current content already exceeds a default limit, the server evidently allows that much,
    so the current size is the limit.
    """
    max_entries = max(MAX_SECRET_ENTRIES, len(before))
    max_bytes = max(MAX_SECRET_BYTES, measure_json_bytes(before))
    return len(after) <= max_entries and measure_json_bytes(after) <= max_bytes


def split_into_chunks(
    fields: Mapping[str, Mapping[str, Any]], overhead_bytes: int, max_bytes: int = MAX_SECRET_BYTES
) -> Iterator[dict[str, dict[str, Any]]]:
    """Split a document into chunks that each fit in a secret. Yields at least one chunk.

    Every chunk has all top-level fields, each with a share of that field's entries. An entry that
    is too large by itself is not split, so its chunk exceeds the limit.

    Args:
        fields: the entries of each top-level field. Chunks are filled in this order.
        overhead_bytes: the size of whatever else is stored in each chunk's secret.
        max_bytes: the maximum size of a chunk, including the overhead.
    """
    chunk: dict[str, dict[str, Any]] = {field: {} for field in fields}
    size = overhead_bytes
    for field, entries in fields.items():
        for name, entry in entries.items():
            # Vault stores each of these characters, which a key's name may have, as six bytes.
            escaped = sum(map(str(entry).count, "&<>"))
            entry_bytes = measure_json_bytes({name: entry}) + 5 * escaped
            is_full = len(chunk[field]) == MAX_SECRET_ENTRIES or size + entry_bytes > max_bytes
            if is_full and any(chunk.values()):
                yield chunk
                chunk, size = {field_name: {} for field_name in fields}, overhead_bytes
            chunk[field][name] = entry
            size += entry_bytes
    yield chunk
