"""Reads a list of customers as spreadsheets and people save it: bytes in, rows or mistakes out."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import isclose

from rotator.core.customers.settings import is_valid_customer_id
from rotator.core.customers.vocabulary import normalize_words
from rotator.core.formatting import quote_untrusted
from rotator.services.csv_import.cells import parse_cell
from rotator.services.csv_import.columns import (
    COLUMNS,
    format_option,
    read_header,
    setting_for_column,
)
from rotator.services.csv_import.records import (
    CsvProblem,
    CsvRecord,
    InvalidCsvError,
    normalize_column_title,
    read_records,
)

_SUM_LABEL = re.compile(
    r"(?:(?:grand|sub|sous) ?)?(?:totals?|sum)(?: general)?|average|overall|totale|totaal|suma|somme"
    r"|soma|summa|(?:gesamt|zwischen)?summe|(?:ins)?gesamt|(?:gesamt)?ergebnis"
)
_MAX_LABEL_LENGTH = 20


@dataclass(frozen=True, slots=True)
class CustomerRow:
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
class CustomerFile:
    """A list as it was read.

    Attributes:
        rows: by customer, or by line if no name could be read.
        ignored_columns: titles of the columns that rotator does not need.
        problems: what is wrong, or can be read in two ways.
        ignored_lines: of the rows that `--ignore-row` skipped.
    """

    rows: Mapping[str, CustomerRow]
    ignored_columns: tuple[str, ...]
    problems: tuple[CsvProblem, ...] = ()
    ignored_lines: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class CsvLayout:
    """What the command line says about a file's columns and rows.

    Attributes:
        mapped_columns: by title, the name under which a column is read.
        ignored_columns: titles.
        ignored_rows: ids, or labels of sum rows.
    """

    mapped_columns: Mapping[str, str] = field(default_factory=dict)
    ignored_columns: Collection[str] = ()
    ignored_rows: Collection[str] = ()


def parse_customer_file(data: bytes, layout: CsvLayout | None = None) -> CustomerFile:
    """Return the customers in a CSV file.

    Raises:
        WrongList: it is none.
    """
    layout = layout or CsvLayout()
    mapped = {normalize_column_title(title): name for title, name in layout.mapped_columns.items()}
    first, *records = list(read_records(data, {*COLUMNS, *mapped})) or [CsvRecord(1, [""])]
    # A repeated header means that several lists were concatenated.
    records = [record for record in records if record.cells != first.cells]
    header = read_header(
        first, records, mapped, {*map(normalize_column_title, layout.ignored_columns)}
    )
    if not any(header.names):
        raise InvalidCsvError(header.problems)
    names, mistakes = header.names, list(header.problems)
    rows: dict[str, CustomerRow] = {}
    ignored_lines = []
    for line, cells in records:
        member_cell = "".join(cells[names.index("member") :][:1]) if "member" in names else ""
        label = _find_sum_label(member_cell, cells)
        if member_cell in layout.ignored_rows or label in layout.ignored_rows:
            ignored_lines.append(line)
        elif label is not None and not is_valid_customer_id(member_cell):
            told = f"{quote_untrusted(label)} looks like a sum row. Delete the row, or add"
            mistakes.append(CsvProblem(line, f"{told} {format_option('--ignore-row', label)}"))
        else:
            settings = _parse_row(names, line, cells, mistakes)
            if "active" in names and not any(cells[names.index("active") :][:1]):
                told = (
                    "the cell for active is empty, which may mean not ticked: write true or false"
                )
                mistakes.append(CsvProblem(line, told))
            member = str(settings.pop("member", f"line.{line}"))
            if member in rows:
                told = f"{quote_untrusted(member)} is in line {rows[member].line}, too"
                mistakes.append(CsvProblem(line, told))
            else:
                rows[member] = CustomerRow(line, settings, looks_like_sum=label is not None)
    if (last := _find_unlabeled_sum(rows)) is not None:
        rows[last] = replace(rows[last], looks_like_sum=True)
    return CustomerFile(rows, header.ignored_columns, tuple(sorted(mistakes)), tuple(ignored_lines))


def _find_sum_label(member_cell: str, cells: Sequence[str]) -> str | None:
    """Return a word such as "Total" from the id or the first non-empty cell of a row, or None."""
    for cell in (member_cell, next(filter(None, cells))):
        if len(cell) <= _MAX_LABEL_LENGTH and _SUM_LABEL.fullmatch(normalize_words(cell)):
            return cell
    return None


def _find_unlabeled_sum(rows: Mapping[str, CustomerRow]) -> str | None:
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


def _parse_row(
    names: Sequence[str | None], line: int, cells: Sequence[str], mistakes: list[CsvProblem]
) -> dict[str, str | float]:
    """Return what a row says in the columns that rotator knows. Add its mistakes to the list."""
    found: dict[str, str | float] = {}
    if len(cells) > len(names):
        told = f"{len(cells)} cells in {len(names)} columns: does one need quotation marks?"
        mistakes.append(CsvProblem(line, told))
    if "member" in names and not any(cells[names.index("member") :][:1]):
        mistakes.append(CsvProblem(line, "the column member is empty"))
    for number, (name, cell) in enumerate(zip(names, cells, strict=False), 1):
        if not cell or name is None:
            continue
        try:
            found[setting_for_column(name)] = parse_cell(name, cell)
        except ValueError as error:
            mistakes.append(
                CsvProblem(line, f"{quote_untrusted(cell)} in column {name or number}: {error}")
            )
    return found
