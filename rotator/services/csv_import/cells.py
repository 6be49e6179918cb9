"""Cells of a customer list: ids, states and amounts as people and spreadsheets write them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress

from rotator.core.customers.scheduled_settings import is_schedule, parse_schedule
from rotator.core.customers.settings import (
    parse_access,
    parse_relative_limit,
    parse_setting,
    validate_customer_id,
)
from rotator.core.customers.vocabulary import parse_boolean
from rotator.core.target import AccessState

BOOLEAN_COLUMNS = ("active", "suspended")
"""What `--map-column` can call a column of booleans that decides the state."""

_DOLLAR_AFFIX = re.compile(r"^(?:us\$|usd|\$)\s*|\s*(?:us\$|usd|\$)$")
_AMOUNT = re.compile(r"[0-9]+[.,]?[0-9]*|[.,][0-9]+")
_AMBIGUOUS_AMOUNT = re.compile(r"[1-9][0-9]{0,2}[.,][0-9]{3}")
_GROUPED_AMOUNT = re.compile(
    r"[1-9][0-9]{0,2}(?P<mark>[.,'\u2019 \u00a0\u202f])[0-9]{3}(?:(?P=mark)[0-9]{3})*"
    r"(?:(?!(?P=mark))[.,][0-9]+)?"
)
_SCIENTIFIC_NOTATION = re.compile(r"[0-9](?:\.[0-9]+)?E\+[0-9]+")


def parse_cell(name: str, cell: str) -> str | float:
    """Return a cell as the members' secret has it. Upper case matters only in a customer's name.

    Raises:
        ValueError: what would be right.
    """
    if not name:
        raise ValueError("the column has no name")
    if name == "member":
        if _SCIENTIFIC_NOTATION.fullmatch(cell):
            raise ValueError("the spreadsheet shortened a number: format the column as text")
        validate_customer_id(cell)
        return cell
    cell = " ".join(cell.lower().split())
    if name in BOOLEAN_COLUMNS:
        if (is_true := parse_boolean(cell)) is None:
            raise ValueError("must be true or false, yes or no, or 1 or 0")
        return (
            AccessState.ACTIVE if is_true == (name == AccessState.ACTIVE) else AccessState.SUSPENDED
        )
    if is_schedule(name, cell):
        for word in cell.split() if name == "limit" else ():
            _parse_amount(word)  # it refuses one that can mean two
        for _, each in parse_schedule(name, cell):
            parse_access(each) if name == "state" else parse_setting(name, each)
        return cell
    if name == "state":
        return parse_access(cell)
    if name == "limit" and parse_relative_limit(cell) is not None:
        return cell  # refused where the present limit is known
    value = _parse_amount(cell) if name == "limit" else cell
    parse_setting(name, value)
    return value


def _parse_amount(cell: str) -> str | float:
    """Return an amount of US dollars, or the cell if it has none."""
    bare = _DOLLAR_AFFIX.sub("", cell)
    if _AMBIGUOUS_AMOUNT.fullmatch(bare):
        part, whole = float(bare.replace(",", ".")), re.sub("[.,]", "", bare)
        raise ValueError(f"can mean {part:g} or {whole}: write {part:.2f} or {whole}")
    if found := _GROUPED_AMOUNT.fullmatch(bare):
        bare = bare.replace(found["mark"], "")
    elif not _AMOUNT.fullmatch(bare):
        return cell
    return float(bare.replace(",", "."))


def has_valid_cell(name: str, cells: Iterable[str]) -> bool:
    """Return whether any cell of a column would be valid if the column had this name."""
    for cell in cells:
        with suppress(ValueError):
            parse_cell(name, cell)
            return True
    return False
