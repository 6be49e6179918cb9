"""Describes how a configuration differs from an edited copy, so that an operator can repeat the edit."""

import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

from rotator.config.toml_edit import render_inline, render_key

Step = tuple[str, str]
"""An instruction, and the lines to copy or ""."""

_Table = Mapping[str, Any]


def list_edit_steps(text: str, edited: str) -> tuple[Step, ...]:
    """Return the steps that give `text` the settings of `edited`. Comments and layout are ignored.

    Only changed settings are shown, because a hook's command or URL may contain a token.
    """
    before = tomllib.loads(text)
    after = tomllib.loads(edited)
    steps: list[Step] = []
    for name in dict.fromkeys((*before, *after)):
        if before.get(name) != after.get(name):
            for header, label, old, new in _pair_tables(name, before.get(name), after.get(name)):
                steps += _compare_tables(header, label, old, new)
    return tuple(steps)


def _pair_tables(
    name: str, before: Any, after: Any
) -> Iterator[tuple[str, str, _Table | None, _Table | None]]:
    """Yield each table below a top-level key: its header, what else identifies it, and its forms."""
    if name == "hook":
        # Hooks have no names. An edit only deletes them, or removes names from their `targets`.
        remaining = list(after or ())
        # Going backwards keeps the numbers of earlier hooks valid.
        for number, hook in reversed(list(enumerate(before, 1))):
            is_kept = bool(remaining) and _is_same_hook(hook, remaining[-1])
            label = f" number {number}, with targets = {render_inline(hook.get('targets', []))}"
            yield "[[hook]]", label, hook, remaining.pop() if is_kept else None
    elif name == "target":
        old, new = ({table["name"]: table for table in tables or ()} for tables in (before, after))
        for target in dict.fromkeys((*old, *new)):
            label = f" with name = {render_inline(target)}"
            yield "[[target]]", label, old.get(target), new.get(target)
    elif name == "policy":
        old, new = before or {}, after or {}
        for policy in dict.fromkeys((*old, *new)):
            yield f"[{render_key((name, policy))}]", "", old.get(policy), new.get(policy)
    else:
        yield f"[{name}]", "", before, after


def _is_same_hook(old: _Table, new: _Table) -> bool:
    keeps_targets = set(new.get("targets", ())) <= set(old.get("targets", ()))
    return keeps_targets and {**old, "targets": None} == {**new, "targets": None}


def _compare_tables(
    header: str, label: str, old: _Table | None, new: _Table | None
) -> Iterator[Step]:
    if new is None:
        yield f"Delete the table {header}{label}.", ""
        return
    lines = [
        f"{render_key((key,))} = {render_inline(value)}"
        for key, value in new.items()
        if old is None or old.get(key) != value
    ]
    if old is None:
        yield "Add this table:", "\n".join((header, *lines))
        return
    if deleted := [f"`{key}`" for key in old if key not in new]:
        yield f"In the table {header}{label}, delete {' and '.join(deleted)}.", ""
    # A table can also have dotted keys or a header, beside which a new line would be invalid.
    tables = [key for key in old if key in new and old[key] != new[key] and _has_table(old[key])]
    replaced = "".join(f", instead of every line and table that defines {key}" for key in tables)
    if lines:
        yield f"In the table {header}{label}, set the following{replaced}:", "\n".join(lines)


def _has_table(value: object) -> bool:
    return isinstance(value, dict) or (isinstance(value, list) and any(map(_has_table, value)))
