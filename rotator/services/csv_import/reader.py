"""Reads a list of customers as spreadsheets and people save it: bytes in, rows or mistakes out."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import isclose

from rotator.core.customers.settings import is_id
from rotator.core.customers.vocabulary import normalize
from rotator.core.formatting import quoted
from rotator.services.csv_import.cells import parse_cell
from rotator.services.csv_import.columns import COLUMNS, flag, read_header, setting_of
from rotator.services.csv_import.records import (
    Mistake,
    Record,
    WrongList,
    column_name,
    read_records,
)

_SUM_LABEL = re.compile(
    r"(?:(?:grand|sub|sous) ?)?(?:totals?|sum)(?: general)?|average|overall|totale|totaal|suma|somme"
    r"|soma|summa|(?:gesamt|zwischen)?summe|(?:ins)?gesamt|(?:gesamt)?ergebnis"
)
_MAX_LABEL_LENGTH = 20


@dataclass(frozen=True, slots=True)
class Row:
    """What a list says of a customer.

    Attributes:
        line: where the row begins, counted from 1.
        settings: as the members' secret has them. An empty cell sets nothing.
        looks_like_sum: whether it may be a spreadsheet's sum row instead of a customer.
    """

    line: int
    settings: Mapping[str, str | float]
    looks_like_sum: bool = False


@dataclass(frozen=True, slots=True)
class CustomerList:
    """A list as it was read.

    Attributes:
        rows: by customer, or by line if no name could be read.
        ignored: titles of the columns that rotator does not need.
        mistakes: what is wrong, or can be read in two ways.
        ignored_lines: of the rows that `--ignore-row` skipped.
    """

    rows: Mapping[str, Row]
    ignored: tuple[str, ...]
    mistakes: tuple[Mistake, ...] = ()
    ignored_lines: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Layout:
    """What the command line says about a file's columns and rows.

    Attributes:
        mapped_columns: by title, the name under which a column is read.
        ignored_columns: titles.
        ignored_rows: ids, or labels of sum rows.
    """

    mapped_columns: Mapping[str, str] = field(default_factory=dict)
    ignored_columns: Collection[str] = ()
    ignored_rows: Collection[str] = ()


def read_customers(data: bytes, layout: Layout | None = None) -> CustomerList:
    """Return the customers in a CSV file.

    Raises:
        WrongList: it is none.
    """
    layout = layout or Layout()
    mapped = {column_name(title): name for title, name in layout.mapped_columns.items()}
    first, *records = list(read_records(data, {*COLUMNS, *mapped})) or [Record(1, [""])]
    # A repeated header means that several lists were concatenated.
    records = [record for record in records if record.cells != first.cells]
    header = read_header(first, records, mapped, {*map(column_name, layout.ignored_columns)})
    if not any(header.names):
        raise WrongList(header.mistakes)
    names, mistakes = header.names, list(header.mistakes)
    rows: dict[str, Row] = {}
    ignored_lines = []
    for line, cells in records:
        member_cell = "".join(cells[names.index("member") :][:1]) if "member" in names else ""
        label = _sum_label(member_cell, cells)
        if member_cell in layout.ignored_rows or label in layout.ignored_rows:
            ignored_lines.append(line)
        elif label is not None and not is_id(member_cell):
            told = f"{quoted(label)} looks like a sum row. Delete the row, or add"
            mistakes.append(Mistake(line, f"{told} {flag('--ignore-row', label)}"))
        else:
            settings = _settings(names, line, cells, mistakes)
            if "active" in names and not any(cells[names.index("active") :][:1]):
                told = (
                    "the cell for active is empty, which may mean not ticked: write true or false"
                )
                mistakes.append(Mistake(line, told))
            member = str(settings.pop("member", f"line.{line}"))
            if member in rows:
                told = f"{quoted(member)} is in line {rows[member].line}, too"
                mistakes.append(Mistake(line, told))
            else:
                rows[member] = Row(line, settings, looks_like_sum=label is not None)
    if (last := _unlabeled_sum(rows)) is not None:
        rows[last] = replace(rows[last], looks_like_sum=True)
    return CustomerList(rows, header.ignored, tuple(sorted(mistakes)), tuple(ignored_lines))


def _sum_label(member_cell: str, cells: Sequence[str]) -> str | None:
    """Return a word such as "Total" from the id or the first non-empty cell of a row, or None."""
    for cell in (member_cell, next(filter(None, cells))):
        if len(cell) <= _MAX_LABEL_LENGTH and _SUM_LABEL.fullmatch(normalize(cell)):
            return cell
    return None


def _unlabeled_sum(rows: Mapping[str, Row]) -> str | None:
    """Return the id of the last row if it sets nothing but a limit that is the sum of all others."""
    if not rows:
        return None
    *others, last = rows
    total = rows[last].settings.get("limit")
    if rows[last].settings.keys() != {"limit"} or not isinstance(total, float):
        return None
    limits = (rows[name].settings.get("limit") for name in others)
    amounts = [limit for limit in limits if isinstance(limit, float) and limit > 0]
    # Limits such as 5, 5 and 10 are common, so two amounts count only under an id of another shape.
    stands_out = last.isalpha() and not any(name.isalpha() for name in others)
    is_sum = len(amounts) >= (2 if stands_out else 3) and isclose(sum(amounts), total)
    return last if is_sum else None


def _settings(
    names: Sequence[str | None], line: int, cells: Sequence[str], mistakes: list[Mistake]
) -> dict[str, str | float]:
    """Return what a row says in the columns that rotator knows. Add its mistakes to the list."""
    found: dict[str, str | float] = {}
    if len(cells) > len(names):
        told = f"{len(cells)} cells in {len(names)} columns: does one need quotation marks?"
        mistakes.append(Mistake(line, told))
    if "member" in names and not any(cells[names.index("member") :][:1]):
        mistakes.append(Mistake(line, "the column member is empty"))
    for number, (name, cell) in enumerate(zip(names, cells, strict=False), 1):
        if not cell or name is None:
            continue
        try:
            found[setting_of(name)] = parse_cell(name, cell)
        except ValueError as error:
            mistakes.append(Mistake(line, f"{quoted(cell)} in column {name or number}: {error}"))
    return found
