"""Our own changes in a document into which a newer version may have written more than we know."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def merge_preserving_unknown_fields(document: Any, before: Any, after: Any) -> Any:
    """Return a document with this version's changes.

    What this version does not know stays, at every depth; only what belongs to a key that leaves
    goes with it.

    Args:
        document: as it is stored.
        before: what this version read from it, as it would write that.
        after: the same with the changes.
    """
    if before == after:
        return document
    if isinstance(before, list) and isinstance(after, list):
        parts = tuple(zip(before, document, strict=False))
        return [_merge_list_item(parts, each) for each in after]
    both = isinstance(before, Mapping) and isinstance(after, Mapping)
    if not both or _get_key_hash(before) != _get_key_hash(after):
        return after
    stays = {name: each for name, each in document.items() if name in after or name not in before}
    changes = {
        name: merge_preserving_unknown_fields(document.get(name), before.get(name), each)
        for name, each in after.items()
        if name not in before or each != before[name]
    }
    return {**stays, **changes}


def _merge_list_item(parts: tuple[tuple[Any, Any], ...], after: Any) -> Any:
    """Return an element of a list, merged with what was stored of it before, if it was there."""
    key = _get_key_hash(after)
    for before, document in parts:
        if before == after or (key is not None and _get_key_hash(before) == key):
            return merge_preserving_unknown_fields(document, before, after)
    return after


def _get_key_hash(part: Any) -> str | None:
    """Return the hash of the key that a part of a ledger is about, or None."""
    found = part.get("hash") if isinstance(part, Mapping) else None
    return found if isinstance(found, str) else None
