"""Edits the text of a TOML document, and keeps its comments, layout and line endings.

A table may have a header, dotted keys or the inline form. Because the edits are textual, each public
function parses its result, and raises `TomlEditError` unless that is the old document with exactly
the intended change.
"""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from rotator.config.errors import format_key_path
from rotator.config.generator import render_string
from rotator.config.toml_positions import (
    BARE_KEY,
    KeyPath,
    Statement,
    index_statements,
    index_value_spans,
)
from rotator.errors import ConfigurationError

_SEPARATOR = re.compile(r"[ \t]*,?[ \t]*")
_LAST_BLANK_LINE = re.compile(r"(?<=\n)[ \t]*\r?\n\Z")


class TomlEditError(ConfigurationError):
    """A setting is written in a form that cannot be edited safely."""

    def __init__(self, path: KeyPath, advice: str = "") -> None:
        advice = advice or "write it in the form that `rotator generate config` prints"
        cause = f"cannot change {format_key_path(path)} in the configuration as it is written"
        super().__init__((f"{cause}: {advice}, and run the command again",))


def set_value(text: str, path: KeyPath, value: object) -> str:
    """Return the text with a new or a changed value. Missing tables are created.

    Args:
        path: a setting such as ``("target", 2, "key", "limit")``. Its array elements must exist.
        value: a string, a number or a boolean, or a list or a dictionary of values.
    """
    expected = tomllib.loads(text)
    _open_parent(expected, path)[path[-1]] = value
    return _verify(_set(text, path, value), expected, path)


def set_header_comment(text: str, path: KeyPath, comment: str) -> str:
    """Return the text with another comment in the place of the one after a table's header."""
    header = next(item for item in _list_statements(text, path) if item.path == path)
    end = find_line_end(text, header.span.stop)
    span = slice(text.index("#", header.span.stop, end), len(text[:end].rstrip("\r\n")))
    return _verify(_splice(text, span, comment), tomllib.loads(text), path)


def remove_value(text: str, path: KeyPath) -> str:
    """Return the text without an existing key, table or array element. Comments beside it stay."""
    expected = tomllib.loads(text)
    del _open_parent(expected, path)[path[-1]]
    return _verify(_remove(text, path), expected, path)


def remove_table(text: str, path: KeyPath) -> str:
    """Return the text without a table, and without the comments from its header to its last key."""
    if not (sections := find_table_lines(text, path)):
        return remove_value(text, path)
    expected = tomllib.loads(text)
    del _open_parent(expected, path)[path[-1]]
    for lines in reversed(sections):
        before = text[: lines.start]
        after = text[lines.stop :]
        # One of the blank lines around the table goes too.
        if not after[: find_line_end(after, 0)].strip():
            before = _LAST_BLANK_LINE.sub("", before)
        text = before + after
    # An array or a table may have existed only through the headers of its elements.
    if not expected.get(str(path[0])) and not any(_list_statements(text, path[:1])):
        expected.pop(str(path[0]), None)
    return _verify(text, expected, path)


def find_table_lines(text: str, path: KeyPath) -> list[slice]:
    """Return the lines from each header of a table and of its sub-tables to the header's last key."""
    statements = list(_list_statements(text, path))
    if not any(statement.is_header and statement.path == path for statement in statements):
        return []
    return [
        slice(
            find_line_start(text, header.span.start),
            find_line_end(
                text, max(item.span.stop for item in statements if item.table == header.path)
            ),
        )
        for header in statements
        if header.is_header
    ]


def append_element(text: str, path: KeyPath, value: object) -> str:
    """Return the text with one more element in an array. A missing array is created."""
    expected = tomllib.loads(text)
    table = _open_parent(expected, path)
    if path[-1] not in table:
        return set_value(text, path, [value])
    table[path[-1]].append(value)
    if isinstance(value, dict) and path not in index_value_spans(text):
        return _verify(_append_array_table(text, path, value), expected, path)
    return _verify(_append_element(text, path, render_inline(value)), expected, path)


def append_table(text: str, table: str) -> str:
    """Return the text with one ``[[array]]`` table, which may have comments, at its end."""
    ((name, elements),) = tomllib.loads(table).items()
    expected = tomllib.loads(text)
    expected.setdefault(name, []).extend(elements)
    if (name,) in index_value_spans(text):
        raise TomlEditError((name,), f"write its inline tables as [[{name}]] tables")
    return _verify(_append_section(text, table), expected, (name,))


def find_line_start(text: str, offset: int) -> int:
    return text.rfind("\n", 0, offset) + 1


def find_line_end(text: str, offset: int) -> int:
    """Return the offset after the line's newline, or the text's length for an unterminated line."""
    return text.find("\n", offset) + 1 or len(text)


def _verify(edited: str, expected: Mapping[str, Any], path: KeyPath) -> str:
    """Return the edited text if it parses to the expected document."""
    with suppress(tomllib.TOMLDecodeError):
        if tomllib.loads(edited) == expected:
            return edited
    raise TomlEditError(path)


def _open_parent(document: dict[str, Any], path: KeyPath) -> Any:
    """Return the table or array that contains a path in a parsed document. Adds missing tables."""
    parent: Any = document
    for key in path[:-1]:
        parent = parent[key] if isinstance(key, int) else parent.setdefault(key, {})
    return parent


def _set(text: str, path: KeyPath, value: object) -> str:
    if (span := index_value_spans(text).get(path)) is not None:
        return _splice(text, span, render_inline(value))
    statements = list(_list_statements(text, path))
    is_table = bool(statements) and not any(_list_statements(text, (*path, 0)))
    if not (is_table and isinstance(value, dict) and value):
        return _insert(_remove(text, path), path, render_inline(value))
    # The table has a header or dotted keys, and keeps that form. Old keys are removed last, so that
    # the new ones can take their place.
    for key, inner in value.items():
        text = _set(text, (*path, key), inner)
    for statement in statements:
        if statement.path != path and statement.path[len(path)] not in value:
            text = _remove(text, statement.path[: len(path) + 1])
    return text


def _list_statements(text: str, path: KeyPath) -> Iterator[Statement]:
    """Yield the statements that define a path, or anything below it."""
    return (item for item in index_statements(text) if item.path[: len(path)] == path)


def _insert(text: str, path: KeyPath, value: str) -> str:
    """Return the text with a new key after the last key of its closest table, in the same form."""
    spans = index_value_spans(text)
    parent = path[:-1]
    while parent and parent not in spans and not any(_list_statements(text, parent)):
        parent = parent[:-1]
    siblings = [
        statement
        for statement in _list_statements(text, parent)
        if len(statement.table) <= len(parent) and (statement.path != parent or statement.is_header)
    ]
    if not siblings and parent in spans:
        return _splice(text, spans[parent], f"{{ {render_key(path[len(parent) :])} = {value} }}")
    if not siblings or (not parent and len(path) > 1):
        return _append_section(
            text, f"[{render_key(path[:-1])}]\n{render_key(path[-1:])} = {value}"
        )
    last = siblings[-1]
    pair = f"{render_key(path[len(last.table) :])} = {value}"
    if last.table in spans:
        return _splice(text, slice(last.span.stop, last.span.stop), f", {pair}")
    indentation = text[find_line_start(text, last.span.start) : last.span.start]
    return _insert_line(text, last.span.stop, indentation + pair)


def _append_element(text: str, path: KeyPath, value: str) -> str:
    """Return the text with an element at the end of an array, in the array's layout."""
    spans = index_value_spans(text)
    elements = _list_items(text, path)
    if not elements:
        position = spans[path].start + 1
        return _splice(text, slice(position, position), value)
    last = elements[-1]
    indentation = text[find_line_start(text, last.start) : last.start]
    if indentation.strip() or find_line_end(text, last.stop) >= spans[path].stop:
        return _splice(text, slice(last.stop, last.stop), f", {value}")
    # The array has a line for each element. A comment after the last one stays with that element.
    text = _insert_line(text, last.stop, f"{indentation}{value},")
    has_comma = text[last.stop :].lstrip(" \t").startswith(",")
    return text if has_comma else _splice(text, slice(last.stop, last.stop), ",")


def _append_array_table(text: str, path: KeyPath, table: Mapping[str, object]) -> str:
    """Return the text with another ``[[path]]`` table below the array's last one."""
    pairs = (f"{render_key((key,))} = {render_inline(value)}" for key, value in table.items())
    lines = _detect_newline(text).join(("", f"[[{render_key(path)}]]", *pairs))
    return _insert_line(text, max(item.span.stop for item in _list_statements(text, path)), lines)


def _remove(text: str, path: KeyPath) -> str:
    """Return the text without each statement that defines a path, or without an array element."""
    spans = index_value_spans(text)
    if isinstance(path[-1], int) and path in spans:
        return _remove_item(text, spans[path], _list_items(text, path[:-1]))
    # Going backwards keeps the offsets of earlier statements valid.
    for statement in reversed(list(_list_statements(text, path))):
        is_inline = statement.table in spans
        if not is_inline:
            text = _remove_item(text, statement.span, ())
        elif len(statement.table) < len(path):  # any other is removed with its inline table
            text = _remove_item(text, statement.span, _list_items(text, statement.table))
    return text


def _list_items(text: str, path: KeyPath) -> list[slice]:
    """Return the characters of each key-value pair of an inline table, or of each array element."""
    pairs = [statement.span for statement in index_statements(text) if statement.table == path]
    return pairs or [span for key, span in index_value_spans(text).items() if key[:-1] == path]


def _remove_item(text: str, item: slice, items: Sequence[slice]) -> str:
    """Return the text without an item and its comma, and without its line if that becomes empty.

    Args:
        items: all items of the array or inline table that contains the item, if there is one.
    """
    separator = _SEPARATOR.match(text, item.stop)
    assert separator is not None  # the pattern also matches an empty string
    start = find_line_start(text, item.start)
    end = find_line_end(text, item.stop)
    if not (text[start : item.start] + text[separator.end() : end]).strip():
        return _splice(text, slice(start, end), "")
    if len(items) > 1 and item == items[-1] and items[-2].stop > start:
        return _splice(text, slice(items[-2].stop, item.stop), "")
    return _splice(text, slice(item.start, separator.end()), "")


def _append_section(text: str, section: str) -> str:
    """Return the text with lines at its end, after a blank line."""
    newline = _detect_newline(text)
    text += "" if text.endswith("\n") else newline
    text += "" if text.endswith(newline * 2) else newline
    return text + f"{section}\n".replace("\n", newline)


def _insert_line(text: str, offset: int, line: str) -> str:
    """Return the text with a line below the line that contains an offset."""
    newline = _detect_newline(text)
    end = find_line_end(text, offset)
    separator = "" if text[:end].endswith("\n") else newline
    return _splice(text, slice(end, end), f"{separator}{line}{newline}")


def _splice(text: str, span: slice, replacement: str) -> str:
    return text[: span.start] + replacement + text[span.stop :]


def _detect_newline(text: str) -> str:
    return "\r\n" if "\r\n" in text else "\n"


def render_key(path: KeyPath) -> str:
    """Return a dotted key. A header has no indexes, because it refers to an array's last table."""
    keys = (key for key in path if isinstance(key, str))
    return ".".join(key if BARE_KEY.fullmatch(key) else render_string(key) for key in keys)


def render_inline(value: object) -> str:
    """Return a value as TOML on one line. A dictionary becomes an inline table."""
    if isinstance(value, dict):
        pairs = (f"{render_key((key,))} = {render_inline(inner)}" for key, inner in value.items())
        return "{ " + ", ".join(pairs) + " }"
    if isinstance(value, list):
        return f"[{', '.join(map(render_inline, value))}]"
    return render_string(value) if isinstance(value, str) else json.dumps(value)
