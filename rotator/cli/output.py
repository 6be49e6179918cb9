"""Terminal, JSON and CSV output.

Control characters are escaped, so that untrusted names and messages cannot control the terminal.
"""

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
"""A word and its leading spaces. A command in backticks is one word, so that it can be copied."""

_FORMULA_START = re.compile(r'(?:^|(?<=;))(?=[\s"]*[=+\-@\uff1d\uff0b\uff0d\uff20])')
"""Matches where a spreadsheet could start a formula, including with a full-width character.

That is also after a semicolon, because in many locales a spreadsheet splits lines at semicolons
and then ignores the quotes around our cells.
"""


def escape_controls(text: object) -> str:
    """Escape characters that could move a terminal's cursor, change colors or end the line."""
    return escape_control_characters(str(text))


class _EchoDestination:
    """The stream that `echo` uses. It is global because worker threads have no click context."""

    use_stderr = False


def reserve_stdout_for_audit(reserved: bool) -> None:  # noqa: FBT001 - a setter
    """Redirect `echo` to standard error while the audit trail is written to standard output.

    A program that reads the audit trail from standard output expects JSON on every line.
    """
    _EchoDestination.use_stderr = reserved


def echo(text: str = "", *, indent: int = 2, wrap: bool = True) -> None:
    """Print a line of human-readable output. On a terminal, a long line wraps between words.

    Args:
        indent: the indentation of continuation lines.
        wrap: False for text that is copied or parsed, such as a command or a policy.
    """
    _print_line(escape_controls(text), indent if wrap else None, err=_EchoDestination.use_stderr)


def _print_line(line: str, indent: int | None, *, err: bool) -> None:
    """Print an escaped line. On a terminal, wrap it unless `indent` is None."""
    if indent is not None and (sys.stderr if err else sys.stdout).isatty():
        line = wrap_line(line, terminal_width(), indent)
    click.echo(line, err=err)


def wrap_line(line: str, columns: int, indent: int) -> str:
    """Wrap a line to `columns`, without breaking a word or a command in backticks."""
    lines = [""]
    for word in _WORD.findall(line):
        if lines[-1].strip() and len(lines[-1]) + len(word) > columns:
            lines.append(" " * indent + word.lstrip())
        else:
            lines[-1] += word
    return "\n".join(lines)


def short_hash(key_hash: str | None) -> str:
    """Return the first 12 digits of a key's hash, which identify the key in commands."""
    return key_hash[:12] if key_hash is not None else "(no key)"


def warn(text: str) -> None:
    """Print a warning or an error on standard error, with the prefix ``rotator:``."""
    _print_line(f"rotator: {escape_controls(text)}", 2, err=True)


def print_terminal_hint(text: str) -> None:
    """Print an explanation on standard error if that is a terminal. Scripts do not get it."""
    if sys.stderr.isatty():
        _print_line(escape_controls(text), 2, err=True)


def print_json(document: dict[str, Any]) -> None:
    """Print a JSON document on one line, including the fields of earlier releases.

    A script can therefore parse the last line of the output, whatever was printed before.
    """
    add_legacy_fields(click.get_current_context().info_name, document)
    click.echo(json.dumps(document, ensure_ascii=True, separators=(",", ":")))


def print_csv(header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a CSV table, with text cells escaped against spreadsheet formula injection."""
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(header)
    for row in rows:
        writer.writerow([_escape_formulas(cell) if isinstance(cell, str) else cell for cell in row])


def _escape_formulas(text: str) -> str:
    """Insert an apostrophe wherever a spreadsheet could start a formula."""
    return _FORMULA_START.sub("'", escape_controls(text))


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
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
    """Print a table with aligned columns.

    On a terminal, one column is truncated so that the table fits. If too little of that column
    would remain, or if the output is not a terminal, the table is printed in full, without styles.

    Args:
        rows: the unescaped cells of each row.
        flexible_column: the index of the column that may be truncated.
        right_aligned: the indexes of the columns to align right.
        styles: the rich style of a row's first cell, by that cell's text.
    """
    cells = [[escape_controls(cell) for cell in row] for row in rows]
    widths = [
        max(len(row[index]) for row in [list(header), *cells]) for index in range(len(header))
    ]
    header = [
        title.rjust(widths[index]) if index in right_aligned else title
        for index, title in enumerate(header)
    ]
    for row in cells:
        for index in right_aligned:
            row[index] = row[index].rjust(widths[index])
    width_adjustment = min(0, terminal_width() - 1 - sum(widths) - 2 * (len(widths) - 1))
    if is_terminal() and widths[flexible_column] + width_adjustment >= min(
        _MIN_COLUMN_WIDTH, widths[flexible_column]
    ):
        widths[flexible_column] += width_adjustment
        _print_rich_table(header, cells, widths, styles or {})
        return
    for row in [list(header), *cells]:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        click.echo(line.rstrip())


def _print_rich_table(
    header: Sequence[str], cells: list[list[str]], widths: list[int], styles: Mapping[str, str]
) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, padding=(0, 2, 0, 0), header_style="bold", pad_edge=False)
    for title, width in zip(header, widths, strict=True):
        table.add_column(title, width=width, no_wrap=True, overflow="ellipsis")
    for row in cells:
        table.add_row(Text(row[0], styles.get(row[0], "")), *(Text(cell) for cell in row[1:]))
    Console(highlight=False, emoji=False, markup=False, width=terminal_width()).print(table)
