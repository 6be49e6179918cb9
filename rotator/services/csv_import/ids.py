"""Checks the ids of a customer list against existing customers, so that no row adds one by accident."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace

from rotator.core.formatting import few
from rotator.services.csv_import.reader import CustomerList, Row
from rotator.services.csv_import.records import Mistake


def resolve_ids(
    listed: CustomerList, existing: Collection[str], *, match_ids: bool, new: Collection[str]
) -> CustomerList:
    """Return the list with a mistake for each new id that is a sum row or a reformatted existing id.

    Args:
        match_ids: whether a reformatted id stands for the existing customer.
        new: ids that the operator confirmed as new customers.
    """
    by_canonical: dict[str, list[str]] = {}
    for name in existing:
        by_canonical.setdefault(_canonical(name), []).append(name)
    rows: dict[str, Row] = {}
    mistakes = list(listed.mistakes)
    for name, row in listed.rows.items():
        resolved, error = name, None
        if name not in existing and name not in new:
            matches = by_canonical.get(_canonical(name), [])
            if match_ids and len(matches) == 1:
                resolved = matches[0]
            elif matches:
                error = _reformatted(name, matches)
            elif row.looks_like_sum:
                error = (
                    f'"{name}" looks like a sum row. Delete the row, or add `--ignore-row {name}`. '
                    f"If it is a customer, add `--new-member {name}`"
                )
        if resolved in rows:
            error = f'"{name}" is the same customer as in line {rows[resolved].line}'
        rows.setdefault(resolved, row)
        if error is not None:
            mistakes.append(Mistake(row.line, error))
    return replace(listed, rows=rows, mistakes=tuple(mistakes))


def _canonical(name: str) -> str:
    """Return an id without what spreadsheets change: case, leading zeros and a final ``.0``."""
    number = re.fullmatch(r"([0-9]+)\.0+", name)
    return (number[1] if number else name).lower().lstrip("0")


def _reformatted(name: str, matches: Collection[str]) -> str:
    match_them = ", or add `--match-ids` to use existing ids" if len(matches) == 1 else ""
    return (
        f'"{name}" would be a new customer, but differs from {few(matches)} only in leading zeros, '
        f"number format or case. Correct the id{match_them}. If it is another customer, add "
        f"`--new-member {name}`"
    )
