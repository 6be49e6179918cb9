"""Editing of a ledger document without losing the fields that a newer release added."""

from collections.abc import Mapping
from typing import Any


def merge_preserving_unknown_fields(document: Any, before: Any, after: Any) -> Any:
    """Return `document` with the changes from `before` to `after` applied (a three-way merge).

    No argument is modified. Unknown fields are preserved at every depth. Only those in the entry of
    a key that is removed or replaced are dropped, together with that entry.

    Args:
        document: the stored JSON value.
        before: the same value after this release decoded and re-encoded it.
        after: `before` with the edit applied.
    """
    if before == after:
        return document
    if isinstance(before, list) and isinstance(after, list):
        pairs = tuple(zip(before, document, strict=False))
        return [_merge_list_item(pairs, item) for item in after]
    are_objects = isinstance(before, Mapping) and isinstance(after, Mapping)
    if not are_objects or _get_key_hash(before) != _get_key_hash(after):
        return after
    kept = {name: value for name, value in document.items() if name in after or name not in before}
    changes = {
        name: merge_preserving_unknown_fields(document.get(name), before.get(name), value)
        for name, value in after.items()
        if name not in before or value != before[name]
    }
    return {**kept, **changes}


def _merge_list_item(pairs: tuple[tuple[Any, Any], ...], after: Any) -> Any:
    """Merge a list item with its stored counterpart, which is found by equality or by key hash.

    Args:
        pairs: each item of the list before the edit, as (re-encoded, stored).
        after: the item after the edit. It is returned unchanged if it is new.
    """
    key_hash = _get_key_hash(after)
    for before, document in pairs:
        if before == after or (key_hash is not None and _get_key_hash(before) == key_hash):
            return merge_preserving_unknown_fields(document, before, after)
    return after


def _get_key_hash(value: Any) -> str | None:
    """Return the `hash` field of a key's JSON entry, or None for any other value."""
    key_hash = value.get("hash") if isinstance(value, Mapping) else None
    return key_hash if isinstance(key_hash, str) else None
