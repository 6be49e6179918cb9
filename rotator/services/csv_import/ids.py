"""Checks the ids of a customer list against existing customers, so that no row adds one by accident."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace

from rotator.core.formatting import format_names
from rotator.services.csv_import.reader import CustomerFile, CustomerRow
from rotator.services.csv_import.records import CsvProblem


def resolve_ids(
    listed: CustomerFile,
    existing: Collection[str],
    *,
    match_ids: bool,
    confirmed_new_ids: Collection[str],
) -> CustomerFile:
    """Return the list with a mistake for each new id that is a sum row or a reformatted existing id.

    Args:
        match_ids: whether a reformatted id stands for the existing customer.
        confirmed_new_ids: ids that the operator confirmed as new customers.
    """
    by_canonical: dict[str, list[str]] = {}
    for name in existing:
        by_canonical.setdefault(_canonical_id(name), []).append(name)
    rows: dict[str, CustomerRow] = {}
    mistakes = list(listed.problems)
    for name, row in listed.rows.items():
        resolved, error = name, None
        if name not in existing and name not in confirmed_new_ids:
            matches = by_canonical.get(_canonical_id(name), [])
            if match_ids and len(matches) == 1:
                resolved = matches[0]
            elif matches:
                error = _describe_reformatted_id(name, matches)
            elif row.looks_like_sum:
                error = (
                    f'"{name}" looks like a sum row. Delete the row, or add `--ignore-row {name}`. '
                    f"If it is a customer, add `--new-member {name}`"
                )
        if resolved in rows:
            error = f'"{name}" is the same customer as in line {rows[resolved].line}'
        rows.setdefault(resolved, row)
        if error is not None:
            mistakes.append(CsvProblem(row.line, error))
    return replace(listed, rows=rows, problems=tuple(mistakes))


def _canonical_id(name: str) -> str:
    """Return an id without what spreadsheets change: case, leading zeros and a final ``.0``."""
    number = re.fullmatch(r"([0-9]+)\.0+", name)
    return (number[1] if number else name).lower().lstrip("0")


def _describe_reformatted_id(name: str, matches: Collection[str]) -> str:
    match_them = ", or add `--match-ids` to use existing ids" if len(matches) == 1 else ""
    return (
        f'"{name}" would be a new customer, but differs from {format_names(matches)} only in leading zeros, '
        f"number format or case. Correct the id{match_them}. If it is another customer, add "
        f"`--new-member {name}`"
    )
