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

from rotator.cli.compat import add_released_fields
from rotator.redaction import printable

_LEAST_WIDTH = 8
_WORD = re.compile(r"\s*(?:`[^`]*`|\S)+")
"""With the space before it. A command in backquotes is one word, so that it can be copied."""

_FORMULA_START = re.compile(r'(?:^|(?<=;))(?=[\s"]*[=+\-@\uff1d\uff0b\uff0d\uff20])')
"""Where a spreadsheet may see a formula, including one that begins with a full-width character.

In many locales it splits lines at semicolons, and then ignores the quotes around our cells.
"""


def safe(text: object) -> str:
    """Escape everything that could move a terminal's cursor, colour it or end the line."""
    return printable(str(text))


class _Lines:
    """Where lines for people go. Not in click's context, because a command's threads have none."""

    aside = False


def leave_standard_output(to_the_audit_trail: bool) -> None:  # noqa: FBT001 - one of two ways
    """Print lines for people on standard error if the audit trail uses standard output.

    A program that reads the trail there expects JSON on every line.
    """
    _Lines.aside = to_the_audit_trail


def say(text: str = "", *, indent: int = 2, fold: bool = True) -> None:
    """Print a line for people. On a terminal, a long one is folded between words.

    Args:
        indent: how far to indent what follows the first line on a terminal.
        fold: False for text that a program may read.
    """
    _print(safe(text), indent if fold else None, err=_Lines.aside)


def _print(line: str, indent: int | None, *, err: bool) -> None:
    if indent is not None and (sys.stderr if err else sys.stdout).isatty():
        line = folded(line, width(), indent)
    click.echo(line, err=err)


def folded(line: str, columns: int, indent: int) -> str:
    """Break a line between words, and not within a command, so that the terminal need not."""
    lines = [""]
    for word in _WORD.findall(line):
        if lines[-1].strip() and len(lines[-1]) + len(word) > columns:
            lines.append(" " * indent + word.lstrip())
        else:
            lines[-1] += word
    return "\n".join(lines)


def short(key_hash: str | None) -> str:
    """Return how a key's hash begins: enough to name the key in a command."""
    return key_hash[:12] if key_hash is not None else "(no key)"


def warn(text: str) -> None:
    _print(f"rotator: {safe(text)}", 2, err=True)


def explain(text: str) -> None:
    """Print for a person what the lines before mean. Scripts read those, and do not get this one."""
    if sys.stderr.isatty():
        _print(safe(text), 2, err=True)


def document(value: dict[str, Any]) -> None:
    """Print a JSON document in one line, so that it is the last line of the output."""
    add_released_fields(click.get_current_context().info_name, value)
    click.echo(json.dumps(value, ensure_ascii=True, separators=(",", ":")))


def csv_rows(head: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a CSV table. No text in it is a formula to a spreadsheet."""
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(head)
    for row in rows:
        writer.writerow([_inert(each) if isinstance(each, str) else each for each in row])


def _inert(text: str) -> str:
    return _FORMULA_START.sub("'", safe(text))


def is_terminal() -> bool:
    return sys.stdout.isatty()


def width() -> int:
    return shutil.get_terminal_size((80, 24)).columns


def table(
    head: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    flexible: int = 1,
    numbers: Collection[int] = (),
    styles: Mapping[str, str] | None = None,
) -> None:
    """Print a table. On a terminal it fits the width, if enough is left of one column that is shortened.

    Args:
        rows: their cells, not escaped yet.
        flexible: the column to shorten if there is not enough room.
        numbers: the columns to align at the right.
        styles: rich styles for a row, by its first cell.
    """
    cells = [[safe(cell) for cell in row] for row in rows]
    widths = [max(len(row[index]) for row in [list(head), *cells]) for index in range(len(head))]
    head = [each.rjust(widths[at]) if at in numbers else each for at, each in enumerate(head)]
    for row in cells:
        for index in numbers:
            row[index] = row[index].rjust(widths[index])
    spare = min(0, width() - 1 - sum(widths) - 2 * (len(widths) - 1))
    if is_terminal() and widths[flexible] + spare >= min(_LEAST_WIDTH, widths[flexible]):
        widths[flexible] += spare
        _coloured(head, cells, widths, styles or {})
        return
    for row in [list(head), *cells]:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        click.echo(line.rstrip())


def _coloured(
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
    Console(highlight=False, emoji=False, markup=False, width=width()).print(grid)
