"""Edits the text of a configuration file, and leaves its comments and layout as they are.

Each function takes valid TOML and changes only the characters of one setting. It expects tables
that have a header, so the caller must parse the result: an edit of an inline table may be invalid.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from rotator.config.generator import (
    IMPORTED_FROM_COMMENT,
    render_string,
    render_strings,
    render_value,
)
from rotator.config.toml_positions import KeyPath, index_key_lines, index_value_spans

SHELL = ("sh", "-c")
"""How the hooks that `rotator add` writes run their command."""

_HOOK_TIMEOUT = "5m"
_COMMA_AFTER_ELEMENT = re.compile(r"[ \t]*,?[ \t]*")


@dataclass(frozen=True, slots=True)
class ShellHook:
    """A ``[[hook]]`` that runs a shell command for each new key of one target.

    Attributes:
        path: the command's ``PATH`` variable.
        file: the file of the application that the command restarts, or None for a push hook.
    """

    target: str
    command: str
    directory: str
    path: str
    file: str | None = None

    @property
    def is_push(self) -> bool:
        """Whether the command receives the key on standard input."""
        return self.file is None


def render_hook(hook: ShellHook) -> str:
    """Return a ``[[hook]]`` table."""
    lines = (
        f"[[hook]]    {render_hook_label(hook.file)}",
        'on = "published"',
        f"targets = {render_strings([hook.target])}",
        f"call = {render_strings([*SHELL, hook.command])}",
        *(["push = true"] if hook.is_push else []),
        f"directory = {render_string(hook.directory)}",
        f"path = {render_string(hook.path)}",
        f"timeout = {render_string(_HOOK_TIMEOUT)}",
    )
    return "\n".join(lines)


def render_hook_label(file: str | None) -> str:
    """Return the comment by which `rotator add` recognizes the hook that it wrote for a file.

    Applications that share a key have one hook each, possibly in the same directory, so the
    settings alone do not show which hook a changed command replaces.
    """
    subject = "--push" if file is None else render_string(file)
    return f"# written by `rotator add {subject}`"


def read_hook_labels(text: str) -> tuple[str, ...]:
    """Return the comment after each ``[[hook]]`` header, or "" for a header without one."""
    lines, numbers = text.split("\n"), index_key_lines(text)
    labels: list[str] = []
    while (number := numbers.get(("hook", len(labels)))) is not None:
        labels.append(lines[number - 1].partition("]]")[2].strip())
    return tuple(labels)


def append_table(text: str, table: str) -> str:
    """Return the text with a table at its end, after a blank line."""
    newline = _detect_newline(text)
    text += "" if text.endswith("\n") else newline
    text += "" if text.endswith(newline * 2) else newline
    return text + f"{table}\n".replace("\n", newline)


def update_hook(text: str, index: int, hook: ShellHook) -> str:
    """Return the text with a new command, directory and PATH in an existing hook."""
    values = {
        "call": render_strings([*SHELL, hook.command]),
        "directory": render_string(hook.directory),
        "path": render_string(hook.path),
    }
    for key, value in values.items():
        span = index_value_spans(text).get(("hook", index, key))
        if span is None:
            text = _insert_line_after(text, ("hook", index, "call"), f"{key} = {value}")
        else:
            text = _splice(text, span, value)
    return text


def set_value(text: str, table: str, key: str, value: object) -> str:
    """Return the text with a string or a secret reference in a top-level table that exists."""
    if (span := index_value_spans(text).get((table, key))) is not None:
        return _splice(text, span, render_value(value))
    lines = text.split("\n")
    ending = _detect_newline(text).removesuffix("\n")
    lines.insert(index_key_lines(text)[(table,)], f"{key} = {render_value(value)}{ending}")
    return "\n".join(lines)


def add_target_file(text: str, index: int, file: str) -> str:
    """Return the text with one more path at the end of a target's ``files``."""
    spans, path = index_value_spans(text), ("target", index, "files")
    if path not in spans:
        setting = f"files = {render_strings([file])}"
        return _insert_line_after(text, ("target", index, "secret"), setting)
    elements = _list_elements(text, path)
    if not elements:
        position = spans[path].start + 1
        return _splice(text, slice(position, position), render_string(file))
    last = elements[-1]
    indentation = text[_find_line_start(text, last.start) : last.start]
    line_end = _find_line_end(text, last.stop)
    if indentation.strip() or line_end > spans[path].stop:
        return _splice(text, slice(last.stop, last.stop), f", {render_string(file)}")
    # The array has a line for each path. A comment after the last path stays with that path.
    text = _splice(
        text,
        slice(line_end, line_end),
        f"{indentation}{render_string(file)},{_detect_newline(text)}",
    )
    has_comma = text[last.stop :].lstrip(" \t").startswith(",")
    return text if has_comma else _splice(text, slice(last.stop, last.stop), ",")


def remove_imported_file(text: str, index: int, position: int) -> str:
    """Return the text without the path at a position of a target's ``imported_from``.

    The setting is removed with its last path, unless the operator has added a comment to it.
    """
    path = ("target", index, "imported_from")
    elements, array = _list_elements(text, path), index_value_spans(text)[path]
    element = elements[position]
    start, end = _find_line_start(text, array.start), _find_line_end(text, array.stop)
    if len(elements) == 1 and "#" not in text[start : element.start] + text[element.stop : end]:
        comment = IMPORTED_FROM_COMMENT + _detect_newline(text)
        return text[:start].removesuffix(comment) + text[end:]
    comma = _COMMA_AFTER_ELEMENT.match(text, element.stop)
    assert comma is not None  # the pattern also matches an empty string
    start, end = _find_line_start(text, element.start), _find_line_end(text, element.stop)
    if not (text[start : element.start] + text[comma.end() : end]).strip():
        return _splice(text, slice(start, end), "")
    if position and position == len(elements) - 1 and elements[position - 1].stop > start:
        return _splice(text, slice(elements[position - 1].stop, element.stop), "")
    return _splice(text, slice(element.start, comma.end()), "")


def replace_variable_with_file(text: str, setting: KeyPath, file: str) -> str:
    """Return the text in which a secret reference names a file instead of an ``env`` variable."""
    value = index_value_spans(text)[(*setting, "env")]
    text = _splice(text, value, render_string(file))
    key = text.rindex("env", 0, value.start)  # only a quote, spaces and "=" follow the key
    return _splice(text, slice(key, key + len("env")), "file")


def _list_elements(text: str, path: KeyPath) -> list[slice]:
    """Return the characters of each element of an array."""
    return [span for key, span in index_value_spans(text).items() if key[:-1] == path]


def _insert_line_after(text: str, path: KeyPath, line: str) -> str:
    """Return the text with a line below a setting, which has the same indentation."""
    span, newline = index_value_spans(text)[path], _detect_newline(text)
    setting = text[_find_line_start(text, span.start) : span.start]
    indentation = setting.removesuffix(setting.lstrip(" \t"))
    end = _find_line_end(text, span.stop)
    separator = "" if text[:end].endswith("\n") else newline
    return _splice(text, slice(end, end), f"{separator}{indentation}{line}{newline}")


def _splice(text: str, span: slice, replacement: str) -> str:
    return text[: span.start] + replacement + text[span.stop :]


def _find_line_start(text: str, offset: int) -> int:
    return text.rfind("\n", 0, offset) + 1


def _find_line_end(text: str, offset: int) -> int:
    """Return the offset after the line's newline, or the text's length for an unterminated line."""
    return text.find("\n", offset) + 1 or len(text)


def _detect_newline(text: str) -> str:
    return "\r\n" if "\r\n" in text else "\n"
