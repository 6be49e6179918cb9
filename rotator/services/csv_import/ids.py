"""Compares imported ids with existing customers, so that no row adds a customer by accident."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace

from rotator.core.formatting import format_names
from rotator.services.csv_import.reader import CustomerFile, CustomerRow
from rotator.services.csv_import.records import CsvProblem


def resolve_ids(
    customer_file: CustomerFile,
    existing: Collection[str],
    *,
    match_ids: bool,
    confirmed_new_ids: Collection[str],
) -> CustomerFile:
    """Return the file with an error for each new id that is a sum row or a reformatted existing id.

    A row that resolves to the same customer as an earlier row is dropped, and is an error too.

    Args:
        match_ids: whether to replace a reformatted id with the existing id, instead of an error.
        confirmed_new_ids: ids that the operator confirmed as new customers.
    """
    by_canonical: dict[str, list[str]] = {}
    for customer in existing:
        by_canonical.setdefault(_canonical_id(customer), []).append(customer)
    rows: dict[str, CustomerRow] = {}
    problems = list(customer_file.problems)
    for customer, row in customer_file.rows.items():
        resolved, error = customer, None
        if customer not in existing and customer not in confirmed_new_ids:
            matches = by_canonical.get(_canonical_id(customer), [])
            if match_ids and len(matches) == 1:
                resolved = matches[0]
            elif matches:
                error = _describe_reformatted_id(customer, matches)
            elif row.looks_like_sum:
                error = (
                    f'"{customer}" looks like a sum row. Delete the row, or add `--ignore-row {customer}`. '
                    f"If it is a customer, add `--new-member {customer}`"
                )
        if resolved in rows:
            error = f'"{customer}" is the same customer as in line {rows[resolved].line}'
        rows.setdefault(resolved, row)
        if error is not None:
            problems.append(CsvProblem(row.line, error))
    return replace(customer_file, rows=rows, problems=tuple(problems))


def _canonical_id(customer: str) -> str:
    """Return an id without what spreadsheets change: case, leading zeros and a final ``.0``."""
    number = re.fullmatch(r"([0-9]+)\.0+", customer)
    return (number[1] if number else customer).lower().lstrip("0")


def _describe_reformatted_id(customer: str, matches: Collection[str]) -> str:
    """Return the error for a new id that differs only in format from the existing ids `matches`."""
    match_hint = ", or add `--match-ids` to use existing ids" if len(matches) == 1 else ""
    return (
        f'"{customer}" would be a new customer, but differs from {format_names(matches)} only in leading zeros, '
        f"number format or case. Correct the id{match_hint}. If it is another customer, add "
        f"`--new-member {customer}`"
    )
