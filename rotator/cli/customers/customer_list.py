"""Reads a list of customers as spreadsheets and people save it: bytes in, rows or mistakes out."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import StringIO

from rotator.core.customers.dated import is_dated, steps
from rotator.core.customers.member import (
    NAMES,
    alike,
    change_meant,
    check_id,
    read_access,
    read_setting,
)
from rotator.core.encodings import decode_text
from rotator.core.words import quoted

COLUMNS = ("member", *NAMES)

_SEPARATORS = (",", ";", "\t")
_FOR_EXCEL = "sep="
"""Begins a row above the table that tells Excel the separator."""

_SIGNATURE = 8
"""Characters among which each workbook has a zero, and no CSV file."""

_DOLLARS = re.compile(r"^(?:us\$|usd|\$)\s*|\s*(?:us\$|usd|\$)$")
_AMOUNT = re.compile(r"[0-9]+[.,]?[0-9]*|[.,][0-9]+")
_AMBIGUOUS = re.compile(r"[1-9][0-9]{0,2}[.,][0-9]{3}")
_IN_THOUSANDS = re.compile(
    r"[1-9][0-9]{0,2}(?P<mark>[.,'\u2019 \u00a0\u202f])[0-9]{3}(?:(?P=mark)[0-9]{3})*"
    r"(?:(?!(?P=mark))[.,][0-9]+)?"
)
_SHORTENED = re.compile(r"[0-9](?:\.[0-9]+)?E\+[0-9]+")


@dataclass(frozen=True, slots=True)
class Row:
    """What a list says of a customer.

    Attributes:
        line: where the row begins, counted from 1.
        settings: as the members' secret has them. An empty cell sets nothing.
    """

    line: int
    settings: Mapping[str, str | float]


@dataclass(frozen=True, slots=True)
class CustomerList:
    """A list as it was read.

    Attributes:
        rows: by customer, or by line if no name could be read.
        ignored: titles of the columns that rotator does not need.
        mistakes: what is wrong, or can be read in two ways.
    """

    rows: Mapping[str, Row]
    ignored: tuple[str, ...]
    mistakes: tuple[Mistake, ...] = ()


@dataclass(frozen=True, slots=True, order=True)
class Mistake:
    line: int
    """Counted from 1; 0 for the whole file."""
    told: str


class WrongList(ValueError):
    """This is no list of customers."""

    def __init__(self, mistakes: Sequence[Mistake]) -> None:
        super().__init__("; ".join(f"{each.line}: {each.told}" for each in mistakes))
        self.mistakes = tuple(mistakes)


def read_customers(data: bytes) -> CustomerList:
    """Return the customers in a CSV file.

    Raises:
        WrongList: it is none.
    """
    (head, titles), *records = list(_records(_text(data))) or [(1, [""])]
    names = [_name(title) for title in titles]
    mistakes = [
        Mistake(head, f"two columns are called {name}") for name in COLUMNS if names.count(name) > 1
    ]
    ignored = []
    for index, title in enumerate(titles):
        found = [cells[index] for _, cells in records if any(cells[index : index + 1])]
        if not found or names[index] in ("", *COLUMNS):
            continue
        missing = (each for each in alike(title) if each not in names)
        if meant := next((each for each in missing if _is_value(each, found)), None):
            lost = "are all active" if meant == "state" else f"get the default {meant}"
            told = f"did you mean {meant}? Rename the column. Without it, new customers {lost}"
            mistakes.append(Mistake(head, f"column {quoted(title)}: {told}"))
            names[index] = meant  # its cells may have mistakes, too
        else:
            ignored.append(title)
    if "member" not in names:
        told = (
            "no column is called member: the first row must name the columns, which are member and "
            f"any of {', '.join(COLUMNS[1:])}"
        )
        mistakes.append(Mistake(head, told))
    if not {*names} & {*COLUMNS}:
        raise WrongList(mistakes)
    rows: dict[str, Row] = {}
    for line, cells in records:
        if cells == titles:  # several lists were put together
            continue
        settings = _settings(names, line, cells, mistakes)
        member = str(settings.pop("member", f"line.{line}"))
        if member in rows:
            mistakes.append(Mistake(line, f"{quoted(member)} is in line {rows[member].line}, too"))
        else:
            rows[member] = Row(line, settings)
    return CustomerList(rows, tuple(ignored), tuple(sorted(mistakes)))


def _text(data: bytes) -> str:
    """Decode a file, and refuse a workbook."""
    text = decode_text(data)
    if "\0" in text[:_SIGNATURE]:
        told = "this is not a CSV file: open it in a spreadsheet program, and save it as CSV"
        raise WrongList([Mistake(0, told)])
    return text


def _records(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the line and the cells of each row that is not empty."""
    rows = csv.reader(
        StringIO(text, newline=""), delimiter=_separator(text), skipinitialspace=True, strict=True
    )
    while True:
        line = rows.line_num + 1
        try:
            cells = [cell.strip() for cell in next(rows)]
        except StopIteration:
            return
        except csv.Error as error:
            told = f"cannot be read: is there a quotation mark too few or too many? ({error})"
            raise WrongList([Mistake(line, told)]) from None
        if any(cells) and not cells[0].startswith(_FOR_EXCEL):
            yield line, cells


def _separator(text: str) -> str:
    """Return what separates the names of the columns."""
    for line in StringIO(text, newline=""):
        if re.search(r"\w", line) and not line.startswith(_FOR_EXCEL):
            known = {
                mark: sum(_name(title.strip('" \r\n')) in COLUMNS for title in line.split(mark))
                for mark in _SEPARATORS
            }
            return max(known, key=lambda mark: known[mark])
    return _SEPARATORS[0]


def _name(title: str) -> str:
    return re.sub(r"[\s_-]+", "_", title.lower())


def _settings(
    names: Sequence[str], line: int, cells: Sequence[str], mistakes: list[Mistake]
) -> dict[str, str | float]:
    """Return what a row says in the columns that rotator knows. Add its mistakes to the list."""
    found: dict[str, str | float] = {}
    if len(cells) > len(names):
        told = f"{len(cells)} cells in {len(names)} columns: does one need quotation marks?"
        mistakes.append(Mistake(line, told))
    if "member" in names and not any(cells[names.index("member") :][:1]):
        mistakes.append(Mistake(line, "the column member is empty"))
    for number, (name, cell) in enumerate(zip(names, cells, strict=False), 1):
        if not cell or (name and name not in COLUMNS):
            continue
        try:
            found[name] = _value(name, cell)
        except ValueError as error:
            mistakes.append(Mistake(line, f"{quoted(cell)} in column {name or number}: {error}"))
    return found


def _value(name: str, cell: str) -> str | float:
    """Return a cell as the members' secret has it. Upper case matters only in a customer's name.

    Raises:
        ValueError: what would be right.
    """
    if not name:
        raise ValueError("the column has no name")
    if name == "member":
        if _SHORTENED.fullmatch(cell):
            raise ValueError("the spreadsheet shortened a number: format the column as text")
        check_id(cell)
        return cell
    cell = " ".join(cell.lower().split())
    if is_dated(name, cell):
        for word in cell.split() if name == "limit" else ():
            _amount(word)  # it refuses one that can mean two
        for _, each in steps(name, cell):
            read_access(each) if name == "state" else read_setting(name, each)
        return cell
    if name == "state":
        return read_access(cell)
    if name == "limit" and change_meant(cell) is not None:
        return cell  # refused where the present limit is known
    value = _amount(cell) if name == "limit" else cell
    read_setting(name, value)
    return value


def _amount(cell: str) -> str | float:
    """Return an amount of US dollars, or the cell if it has none."""
    bare = _DOLLARS.sub("", cell)
    if _AMBIGUOUS.fullmatch(bare):
        part, whole = float(bare.replace(",", ".")), re.sub("[.,]", "", bare)
        raise ValueError(f"can mean {part:g} or {whole}: write {part:.2f} or {whole}")
    if found := _IN_THOUSANDS.fullmatch(bare):
        bare = bare.replace(found["mark"], "")
    elif not _AMOUNT.fullmatch(bare):
        return cell
    return float(bare.replace(",", "."))


def _is_value(name: str, cells: Sequence[str]) -> bool:
    """Tell whether a column could have a name, because of one of its cells."""
    for cell in cells:
        with suppress(ValueError):
            _value(name, cell)
            return True
    return False
