"""The header of a customer list: which columns are read, ignored or refused.

A column that seems to restrict spending or access is never ignored silently, because customers would
get a key without the limit, or a working key that the list switches off.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from rotator.core.customers.settings import NAMES, alike
from rotator.core.customers.vocabulary import (
    ALLOWED,
    EXPIRY,
    STOPPED,
    is_stopped_status,
    normalize,
    parse_boolean,
)
from rotator.core.formatting import quoted
from rotator.redaction import printable
from rotator.services.csv_import.cells import BOOLEAN_COLUMNS, has_valid_cell
from rotator.services.csv_import.records import Mistake, Record, column_name

COLUMNS = ("member", *NAMES)
MAPPABLE = (*COLUMNS, *BOOLEAN_COLUMNS)

_LIMIT = (
    r"\w*budget\w*|\w*limit(?:s|e|es)?|caps?|quotas?|allowances?|allocation|ceiling|credits?|prepaid"
    "|funds|top ?up|kontingent|guthaben|obergrenze|presupuesto|cuota|plafond|orcamento"
)
_MONEY = "spend|spending|amount|balance|money|usd|dollars?|eur|euros?|[$€£]|betrag"
_AMOUNT = f"max|maximum|{_MONEY}"
_REPORTED = "total|spent|used|paid|due|price|fee|revenue|invoiced?|points|score|grade|seats"
"""Beside a word of `_AMOUNT`, these mean a figure that restricts nothing, as in ``Total Spend``."""

_DESCRIPTIVE = (
    r"^(?:old|previous|former|last)\b|\b(?:newsletter|marketing|mfa|2 fa|sso|card|directory)\b"
    r"|\b(?:owner|manager|contact|name|email|id|code|url|notes?|comments?|reason|by|hours)$"
    r"|^(?:active|activated|enabled) (?:since|at|on)$"
)
"""Titles about something else, such as ``budget owner``, ``credit card`` or ``last active``."""

_PERIOD = "period|interval|frequency|cycle|duration|renewal|renews|per|resets?"


@dataclass(frozen=True, slots=True)
class Header:
    """The columns of a list.

    Attributes:
        names: for each column, one of `MAPPABLE`, "" if it has no title, or None if it is not read.
        ignored: titles of the non-empty columns that are skipped.
    """

    names: tuple[str | None, ...]
    ignored: tuple[str, ...]
    mistakes: tuple[Mistake, ...]


def setting_of(name: str) -> str:
    """Return the setting that a column with one of the `MAPPABLE` names decides."""
    return "state" if name in BOOLEAN_COLUMNS else name


def read_header(
    header: Record, records: Sequence[Record], mapped: Mapping[str, str], ignored: Collection[str]
) -> Header:
    """Decide what each column is.

    Args:
        mapped: from `--map-column`, by `column_name`.
        ignored: from `--ignore-column`, as `column_name` spells them.
    """
    given = [column_name(title) for title in header.cells]
    names = [
        None if name in ignored else mapped.get(name, name if name in ("", *COLUMNS) else None)
        for name in given
    ]
    present = [setting_of(name) for name in names if name]
    errors = [f"two columns are called {name}" for name in COLUMNS if present.count(name) > 1]
    errors += [
        f"--map-column: no column is called {quoted(name)}" for name in mapped if name not in given
    ]
    values = _distinct_values(records)
    skipped = []
    for index, title in enumerate(header.cells):
        cells = values.get(index)
        if not cells or names[index] is not None:
            continue
        if given[index] in ignored:
            skipped.append(title)
        elif _is_other_unit(normalize(title)):
            advice = "Convert it to US dollars in a column called limit"
            errors.append(
                _not_understood(title, _Concern("a limit in another unit", None, advice), present)
            )
        elif meant := _misspelled_setting(title, cells, present):
            lost = "are all active" if meant == "state" else f"get the default {meant}"
            errors.append(
                f"column {quoted(title)}: did you mean {meant}? Without it, new customers {lost}. "
                f"Add {_map_flag(title, meant)} to read the column, or {_ignore_flag(title)}"
            )
            names[index] = meant  # its cells may have mistakes, too
            present.append(meant)
        elif concern := _concern(normalize(title), cells, present):
            errors.append(_not_understood(title, concern, present))
        else:
            skipped.append(title)
    if "member" not in names:
        errors.append(
            "no column is called member: the first row must name the columns, which are member and "
            f"any of {', '.join(COLUMNS[1:])}. `--map-column TITLE=member` reads the ids from "
            "another column"
        )
    mistakes = tuple(Mistake(header.line, error) for error in errors)
    return Header(tuple(names), tuple(skipped), mistakes)


def _distinct_values(records: Sequence[Record]) -> dict[int, set[str]]:
    values: dict[int, set[str]] = {}
    for record in records:
        for index, cell in enumerate(record.cells):
            if cell:
                values.setdefault(index, set()).add(cell)
    return values


def _is_other_unit(words: str) -> bool:
    """Return whether a title names a limit that would be wrong if it were read as US dollars."""
    return (
        _has(words, _LIMIT)
        and _has(words, "cents?|eur|euros?|gbp|[€£]|tokens?")
        and not re.search(_DESCRIPTIVE, words)
    )


def _misspelled_setting(title: str, cells: Collection[str], present: Collection[str]) -> str | None:
    missing = (name for name in alike(title) if name not in present)
    return next((name for name in missing if has_valid_cell(name, cells)), None)


@dataclass(frozen=True, slots=True)
class _Concern:
    """Why a column cannot be ignored.

    Attributes:
        subject: what the column seems to set.
        name: one of `MAPPABLE` that could read the column, or None.
        advice: with a `name`, the condition under which mapping is right; otherwise what to do instead.
    """

    subject: str
    name: str | None
    advice: str


def _concern(words: str, cells: Collection[str], present: Collection[str]) -> _Concern | None:
    """Return what an unknown column seems to restrict, or None for a harmless column."""
    if re.search(_DESCRIPTIVE, words) and not _is_setting_anyway(words, cells):
        return None
    return _access_concern(words, cells, present) or _money_concern(words, cells, present)


def _is_setting_anyway(words: str, cells: Collection[str]) -> bool:
    """Return whether a descriptive title is outweighed, as in ``marketing budget`` with only numbers."""
    if _has(words, "old|previous|former|last|id|code|mfa|2 fa|sso|newsletter"):
        return False
    are_numbers = all(re.fullmatch(r"[\d.,$ ]+", cell) for cell in cells)
    return are_numbers and _has(words, r"\w*budget|limit|quota|ttl|expires?")


def _access_concern(
    words: str, cells: Collection[str], present: Collection[str]
) -> _Concern | None:
    stops, allows = _has(words, f"(?:is)?(?:{STOPPED})"), _has(words, f"(?:is)?(?:{ALLOWED})")
    are_booleans = all(parse_boolean(cell) is not None for cell in cells)
    if are_booleans and (stops or allows):
        if stops != _has(words, "not?"):
            return _Concern("access", "suspended", "true means that the customer is suspended")
        return _Concern("access", "active", "false means that the customer is suspended")
    if _has(words, EXPIRY) or words == "end":
        advice = 'Write the date in the column state, as in "active until 2027-02-01 then ended"'
        return _Concern("an expiry date", None, advice)
    is_status = _has(words, "status|state|subscription|action") and any(
        is_stopped_status(cell) for cell in cells
    )
    if stops or allows or is_status or (words == "status" and "state" not in present):
        return _Concern("access", None, "Write active, suspended or ended in the column state")
    return None


def _money_concern(words: str, cells: Collection[str], present: Collection[str]) -> _Concern | None:
    if _has(words, _PERIOD) and any(
        re.fullmatch(r"daily|(?:day|week|month|year)(?:ly)?", cell.lower()) for cell in cells
    ):
        if "limit_reset" in present or "plan" in present:
            return None  # probably the billing period
        return _Concern("the period of a limit", "limit_reset", "it says when the limit resets")
    if _has(words, "currency") and "limit" in present:
        is_dollars = all(cell.lower() in ("usd", "$", "us$") for cell in cells)
        return None if is_dollars else _Concern("a currency", None, "Convert limits to US dollars")
    if _has(words, "tier") and "plan" not in present:
        return _Concern("a plan", "plan", "it holds the names of the group's plans")
    is_maximum = _has(words, "max|maximum") and _has(words, _MONEY)
    has_numbers = any(re.search(r"\d", cell) for cell in cells)
    if (_has(words, _LIMIT) and (has_numbers or "limit" not in present)) or (
        _has(words, _AMOUNT) and has_numbers and (is_maximum or not _has(words, _REPORTED))
    ):
        condition = "it holds US dollars for the period of limit_reset or of the group"
        return _Concern("a spending limit", "limit", condition)
    are_dollars = all(re.fullmatch(r"\$ ?[\d.,]+", cell) for cell in cells)
    if are_dollars and not {"limit", "plan"} & {*present} and not _has(words, _REPORTED):
        return _Concern(
            "a spending limit", "limit", "it is what the customer may spend in each period"
        )
    return None


def _has(words: str, pattern: str) -> bool:
    return re.search(f"(?:^| )(?:{pattern})(?: |$)", words) is not None


def _not_understood(title: str, concern: _Concern, present: Collection[str]) -> str:
    if concern.name is None:
        advice = concern.advice
    elif setting_of(concern.name) in present:
        advice = f"Move its values into the column {setting_of(concern.name)} if they should apply"
    else:
        advice = f"If {concern.advice}, add {_map_flag(title, concern.name)}"
    return (
        f"column {quoted(title)} seems to set {concern.subject}, but rotator does not read it. "
        f"{advice}. To import without the column, add {_ignore_flag(title)}"
    )


def flag(option: str, value: str) -> str:
    """Return an option with a value from the file, quoted for the shell."""
    return f"`{option} {shlex.quote(printable(value))}`"


def _map_flag(title: str, name: str) -> str:
    return flag("--map-column", f"{' '.join(title.split())}={name}")


def _ignore_flag(title: str) -> str:
    return flag("--ignore-column", " ".join(title.split()))
