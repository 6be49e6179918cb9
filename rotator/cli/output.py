"""What is printed. Names and messages from outside cannot harm the terminal."""

from __future__ import annotations

import csv
import json
import re
import shutil
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import click

from rotator.cli.compat import add_legacy_fields
from rotator.redaction import escape_control_characters

_MIN_COLUMN_WIDTH = 8
_WORD = re.compile(r"\s*(?:`[^`]*`|\S)+")
"""With the space before it. A command in backquotes is one word, so that it can be copied."""

_FORMULA_START = re.compile(r'(?:^|(?<=;))(?=[\s"]*[=+\-@\uff1d\uff0b\uff0d\uff20])')
"""Where a spreadsheet may see a formula, including one that begins with a full-width character.

In many locales it splits lines at semicolons, and then ignores the quotes around our cells.
"""


def escape_controls(text: object) -> str:
    """Escape everything that could move a terminal's cursor, colour it or end the line."""
    return escape_control_characters(str(text))


class _EchoDestination:
    """Where lines for people go. Not in click's context, because a command's threads have none."""

    use_stderr = False


def reserve_stdout_for_audit(reserved: bool) -> None:  # noqa: FBT001 - one of two ways
    """Print lines for people on standard error if the audit trail uses standard output.

    A program that reads the trail there expects JSON on every line.
    """
    _EchoDestination.use_stderr = reserved


def echo(text: str = "", *, indent: int = 2, wrap: bool = True) -> None:
    """Print a line for people. On a terminal, a long one is folded between words.

    Args:
        indent: how far to indent what follows the first line on a terminal.
        wrap: False for text that a program may read.
    """
    _print_line(escape_controls(text), indent if wrap else None, err=_EchoDestination.use_stderr)


def _print_line(line: str, indent: int | None, *, err: bool) -> None:
    if indent is not None and (sys.stderr if err else sys.stdout).isatty():
        line = wrap_line(line, terminal_width(), indent)
    click.echo(line, err=err)


def wrap_line(line: str, columns: int, indent: int) -> str:
    """Break a line between words, and not within a command, so that the terminal need not."""
    lines = [""]
    for word in _WORD.findall(line):
        if lines[-1].strip() and len(lines[-1]) + len(word) > columns:
            lines.append(" " * indent + word.lstrip())
        else:
            lines[-1] += word
    return "\n".join(lines)


def short_hash(key_hash: str | None) -> str:
    """Return how a key's hash begins: enough to name the key in a command."""
    return key_hash[:12] if key_hash is not None else "(no key)"


def warn(text: str) -> None:
    _print_line(f"rotator: {escape_controls(text)}", 2, err=True)


def print_terminal_hint(text: str) -> None:
    """Print for a person what the lines before mean. Scripts read those, and do not get this one."""
    if sys.stderr.isatty():
        _print_line(escape_controls(text), 2, err=True)


def print_json(value: dict[str, Any]) -> None:
    """Print a JSON document in one line, so that it is the last line of the output."""
    add_legacy_fields(click.get_current_context().info_name, value)
    click.echo(json.dumps(value, ensure_ascii=True, separators=(",", ":")))


def print_csv(header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a CSV table. No text in it is a formula to a spreadsheet."""
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(header)
    for row in rows:
        writer.writerow([_escape_formulas(each) if isinstance(each, str) else each for each in row])


def _escape_formulas(text: str) -> str:
    return _FORMULA_START.sub("'", escape_controls(text))


def is_terminal() -> bool:
    return sys.stdout.isatty()


def terminal_width() -> int:
    return shutil.get_terminal_size((80, 24)).columns


def print_table(
    header: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    flexible_column: int = 1,
    right_aligned: Collection[int] = (),
    styles: Mapping[str, str] | None = None,
) -> None:
    """Print a table. On a terminal it fits the width, if enough is left of one column that is shortened.

    Args:
        rows: their cells, not escaped yet.
        flexible_column: the column to shorten if there is not enough room.
        right_aligned: the columns to align at the right.
        styles: rich styles for a row, by its first cell.
    """
    cells = [[escape_controls(cell) for cell in row] for row in rows]
    widths = [
        max(len(row[index]) for row in [list(header), *cells]) for index in range(len(header))
    ]
    header = [
        each.rjust(widths[at]) if at in right_aligned else each for at, each in enumerate(header)
    ]
    for row in cells:
        for index in right_aligned:
            row[index] = row[index].rjust(widths[index])
    spare = min(0, terminal_width() - 1 - sum(widths) - 2 * (len(widths) - 1))
    if is_terminal() and widths[flexible_column] + spare >= min(
        _MIN_COLUMN_WIDTH, widths[flexible_column]
    ):
        widths[flexible_column] += spare
        _print_rich_table(header, cells, widths, styles or {})
        return
    for row in [list(header), *cells]:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        click.echo(line.rstrip())


def _print_rich_table(
    head: Sequence[str], cells: list[list[str]], widths: list[int], styles: Mapping[str, str]
) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    grid = Table(box=None, padding=(0, 2, 0, 0), header_style="bold", pad_edge=False)
    for name, columns in zip(head, widths, strict=True):
        grid.add_column(name, width=columns, no_wrap=True, overflow="ellipsis")
    for row in cells:
        grid.add_row(Text(row[0], styles.get(row[0], "")), *(Text(cell) for cell in row[1:]))
    Console(highlight=False, emoji=False, markup=False, width=terminal_width()).print(grid)
