"""Files of ``NAME=value`` lines, as systemd, Docker Compose and dotenv libraries read them."""

import io
import re
from collections.abc import Iterator, Mapping
from typing import Any

from dotenv.parser import Binding, parse_stream

from rotator.core.target import ENV_NAME_PATTERN
from rotator.secret import API_KEY_PATTERN

_BOM = "\ufeff"
_ASSIGNMENT = re.compile(
    r"""(?P<before>[^=]*=)(?:[ \t]*(?:'[^']*'|"(?:\\.|[^"\\])*")|.*?)(?P<after>(?:[ \t]+#.*)?\s*)"""
)
_BARE_VALUE = re.compile(r"[A-Za-z0-9_@%+=:,./-]*")
_QUOTABLE_VALUE = re.compile(r"[^'\\$\x00-\x1f\x7f]*")
"""Text between single quotes that all three readers take literally."""


class UnquotableValueError(ValueError):
    """An existing variable's new value cannot be written. The message has only the name."""

    def __init__(self, name: str) -> None:
        super().__init__(f"the new value of {name} cannot be quoted safely")


def parse_env_file(text: str) -> dict[str, str]:
    """Return the variables of a file, without expanding references. The last assignment wins."""
    return {
        line.key: line.value
        for line in _parse_lines(text)
        if line.key is not None and line.value is not None
    }


def find_invalid_line(text: str) -> int | None:
    """Return the number of the first line that is a broken assignment, or a key without a name."""
    for line in _parse_lines(text):
        statement = line.original.string.lstrip()
        # For systemd, a semicolon starts a comment too.
        if statement.startswith(("#", ";")):
            continue
        is_bare_key = line.value is None and API_KEY_PATTERN.search(re.split("#|//", statement)[0])
        if is_bare_key or (line.error and "=" in statement):
            return line.original.line + line.original.string.removesuffix(statement).count("\n")
    return None


def find_systemd_difference(text: str, name: str) -> str | None:
    """Return how systemd misreads a variable that dotenv libraries read correctly, or None."""
    if "export" not in text and "#" not in text:  # saves parsing thousands of customers' files
        return None
    lines = [line for line in _parse_lines(text) if line.key == name and line.value is not None]
    if not lines:
        return None
    statement = lines[-1].original.string.strip()
    if re.match(r"export\s", statement):
        return "ignores a line that starts with `export`"
    if statement.count("#") > (lines[-1].value or "").count("#"):
        return "reads a comment after a value as part of the value"
    return None


def can_represent(name: str, value: Any) -> bool:
    """Return whether a field can be written so that every reader gets the same name and value."""
    return (
        isinstance(value, str)
        and re.fullmatch(ENV_NAME_PATTERN, name) is not None
        and _QUOTABLE_VALUE.fullmatch(value) is not None
    )


def update_env_file(text: str, fields: Mapping[str, Any]) -> str:
    """Return the text of a file after setting its variables to `fields`.

    Comments and unchanged assignments are kept byte for byte, because quoting them differently could
    change what an application reads. New fields that a file cannot represent are left out.

    Variables that are not in `fields` are removed.

    Raises:
        UnquotableValueError: the file cannot represent the new value of an existing variable.
    """
    current = parse_env_file(text)
    changed = {name: value for name, value in fields.items() if current.get(name, ...) != value}
    lines = []
    for line in _parse_lines(text):
        original = line.original.string
        if line.key is None or line.value is None:
            lines.append(original)
        elif line.key in changed:
            # An assignment that a later one overrides may stay. The result is verified below.
            lines.append(_rewrite_assignment(line, changed[line.key]) or original)
        elif line.key in fields:
            lines.append(original)
    kept = "".join(lines)
    written = parse_env_file(kept) if changed else current
    for name, value in changed.items():
        if name in current and written.get(name, ...) != value:
            raise UnquotableValueError(name)
    newline = "\r\n" if "\r\n" in text else "\n"
    added = "".join(
        f"{name}={_quote(value)}{newline}"
        for name, value in changed.items()
        if name not in current and can_represent(name, value)
    )
    separator = newline if added and kept and not kept.endswith("\n") else ""
    return (_BOM if text.startswith(_BOM) else "") + kept + separator + added


def _rewrite_assignment(line: Binding, value: Any) -> str | None:
    """Return an assignment with a new value, or None if the value cannot be quoted.

    The original layout is kept if possible.
    """
    assert line.key is not None
    if isinstance(value, str) and line.value:
        # A rotation changes only the key inside the value, so only that part needs replacing.
        start = _count_common_prefix(line.value, value)
        end = _count_common_prefix(line.value[start:][::-1], value[start:][::-1])
        old, new = line.value[start : len(line.value) - end], value[start : len(value) - end]
        edited = line.original.string.replace(old, new) if old else ""
        if _BARE_VALUE.fullmatch(new) and parse_env_file(edited) == {line.key: value}:
            return edited
    if not can_represent(line.key, value):
        return None
    layout = _ASSIGNMENT.fullmatch(line.original.string)
    edited = f"{layout['before']}{_quote(value)}{layout['after']}" if layout else ""
    return (
        edited if parse_env_file(edited) == {line.key: value} else f"{line.key}={_quote(value)}\n"
    )


def _count_common_prefix(first: str, second: str) -> int:
    """Return the number of leading characters that the two strings share."""
    pairs = enumerate(zip(first, second, strict=False))
    differences = (index for index, (left, right) in pairs if left != right)
    return next(differences, min(len(first), len(second)))


def _quote(value: str) -> str:
    """Put a value in single quotes if it needs them. Nothing is escaped: see `can_represent`."""
    return value if _BARE_VALUE.fullmatch(value) else f"'{value}'"


def _parse_lines(text: str) -> Iterator[Binding]:
    """Yield dotenv's statements, including comments and invalid lines, without a leading BOM."""
    return parse_stream(io.StringIO(text.removeprefix(_BOM), newline=""))
