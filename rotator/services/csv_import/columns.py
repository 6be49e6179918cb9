"""Interprets the header of an imported CSV file: which columns are read, ignored or rejected.

A column that seems to restrict spending or access is never ignored silently. Otherwise a customer
would get a key without the intended limit, or a working key although the file suspends them.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from rotator.core.customers.settings import SETTING_NAMES, find_similar_settings
from rotator.core.customers.vocabulary import (
    ALLOWED_PATTERN,
    EXPIRY_PATTERN,
    STOPPED_PATTERN,
    is_stopped_status,
    normalize_words,
    parse_boolean,
)
from rotator.core.formatting import quote_untrusted
from rotator.redaction import escape_control_characters
from rotator.services.csv_import.cells import BOOLEAN_COLUMNS, has_valid_cell
from rotator.services.csv_import.records import CsvProblem, CsvRecord, normalize_column_title

COLUMNS = ("member", *SETTING_NAMES)
MAPPABLE_COLUMNS = (*COLUMNS, *BOOLEAN_COLUMNS)

_LIMIT_WORDS = (
    r"\w*budget\w*|\w*limit(?:s|e|es)?|caps?|quotas?|allowances?|allocation|ceiling|credits?|prepaid"
    "|funds|top ?up|kontingent|guthaben|obergrenze|presupuesto|cuota|plafond|orcamento"
)
_MONEY_WORDS = "spend|spending|amount|balance|money|usd|dollars?|eur|euros?|[$€£]|betrag"
_AMOUNT_WORDS = f"max|maximum|{_MONEY_WORDS}"
_STATISTIC_WORDS = "total|spent|used|paid|due|price|fee|revenue|invoiced?|points|score|grade|seats"
"""Words that turn one of `_AMOUNT_WORDS` into a mere statistic, as in ``Total Spend``."""

_DESCRIPTIVE_TITLE = (
    r"^(?:old|previous|former|last)\b|\b(?:newsletter|marketing|mfa|2 fa|sso|card|directory)\b"
    r"|\b(?:owner|manager|contact|name|email|id|code|url|notes?|comments?|reason|by|hours)$"
    r"|^(?:active|activated|enabled) (?:since|at|on)$"
)
"""Titles that describe something other than a setting, such as ``budget owner``."""

_PERIOD_WORDS = "period|interval|frequency|cycle|duration|renewal|renews|per|resets?"


@dataclass(frozen=True, slots=True)
class CsvHeader:
    """The columns of a CSV file.

    Attributes:
        names: for each column, one of `MAPPABLE_COLUMNS`, "" if the column has no title, or None
            if the column is not read.
        ignored_columns: the titles of the non-empty columns that are skipped.
        problems: the validation errors in the header.
    """

    names: tuple[str | None, ...]
    ignored_columns: tuple[str, ...]
    problems: tuple[CsvProblem, ...]


def setting_for_column(name: str) -> str:
    """Return the setting that a column with one of the `MAPPABLE_COLUMNS` names decides."""
    return "state" if name in BOOLEAN_COLUMNS else name


def read_header(
    header: CsvRecord,
    records: Sequence[CsvRecord],
    mapped: Mapping[str, str],
    ignored: Collection[str],
) -> CsvHeader:
    """Map each column to a setting, and report the columns that are unsafe to ignore.

    Errors are returned in `CsvHeader.problems`, not raised. They also cover a duplicate column, a
    missing column ``member``, and a mapping for a title that does not exist. A column whose title
    looks like a misspelled setting is an error, but is still read as that setting.

    Args:
        records: the data rows, whose values help to recognize what an unknown column contains.
        mapped: the names from `--map-column`, by normalized title (see `normalize_column_title`).
        ignored: the normalized titles from `--ignore-column`.
    """
    normalized_titles = [normalize_column_title(title) for title in header.cells]
    names = [
        None if name in ignored else mapped.get(name, name if name in ("", *COLUMNS) else None)
        for name in normalized_titles
    ]
    present = [setting_for_column(name) for name in names if name]
    errors = [f"two columns are called {name}" for name in COLUMNS if present.count(name) > 1]
    errors += [
        f"--map-column: no column is called {quote_untrusted(name)}"
        for name in mapped
        if name not in normalized_titles
    ]
    values = _distinct_values(records)
    skipped = []
    for index, title in enumerate(header.cells):
        cells = values.get(index)
        if not cells or names[index] is not None:
            continue
        if normalized_titles[index] in ignored:
            skipped.append(title)
        elif _is_other_unit(normalize_words(title)):
            advice = "Convert it to US dollars in a column called limit"
            errors.append(
                _describe_concern(title, _Concern("a limit in another unit", None, advice), present)
            )
        elif intended := _find_misspelled_setting(title, cells, present):
            consequence = "are all active" if intended == "state" else f"get the default {intended}"
            errors.append(
                f"column {quote_untrusted(title)}: did you mean {intended}? Without it, new customers {consequence}. "
                f"Add {_format_map_option(title, intended)} to read the column, or {_format_ignore_option(title)}"
            )
            names[index] = intended  # so that the errors in its cells are reported in the same run
            present.append(intended)
        elif concern := _find_concern(normalize_words(title), cells, present):
            errors.append(_describe_concern(title, concern, present))
        else:
            skipped.append(title)
    if "member" not in names:
        errors.append(
            "no column is called member: the first row must name the columns, which are member and "
            f"any of {', '.join(COLUMNS[1:])}. `--map-column TITLE=member` reads the ids from "
            "another column"
        )
    problems = tuple(CsvProblem(header.line, error) for error in errors)
    return CsvHeader(tuple(names), tuple(skipped), problems)


def _distinct_values(records: Sequence[CsvRecord]) -> dict[int, set[str]]:
    """Return the distinct non-empty values of each column, by column index."""
    values: dict[int, set[str]] = {}
    for record in records:
        for index, cell in enumerate(record.cells):
            if cell:
                values.setdefault(index, set()).add(cell)
    return values


def _is_other_unit(words: str) -> bool:
    """Return whether a title names a limit that would be wrong if it were read as US dollars."""
    return (
        _contains_word(words, _LIMIT_WORDS)
        and _contains_word(words, "cents?|eur|euros?|gbp|[€£]|tokens?")
        and not re.search(_DESCRIPTIVE_TITLE, words)
    )


def _find_misspelled_setting(
    title: str, cells: Collection[str], present: Collection[str]
) -> str | None:
    """Return a missing setting that resembles the title and accepts one of the cells, or None.

    A setting is missing if it is not in `present`, the settings that other columns provide.
    """
    missing = (name for name in find_similar_settings(title) if name not in present)
    return next((name for name in missing if has_valid_cell(name, cells)), None)


@dataclass(frozen=True, slots=True)
class _Concern:
    """The reason why an unknown column must not be ignored silently.

    Attributes:
        subject: what the column seems to set.
        name: the one of `MAPPABLE_COLUMNS` as which the column could be read, or None.
        advice: with a `name`, the condition under which that mapping is correct. Without a
            `name`, what to do instead.
    """

    subject: str
    name: str | None
    advice: str


def _find_concern(words: str, cells: Collection[str], present: Collection[str]) -> _Concern | None:
    """Return what an unknown column seems to restrict, or None for a harmless column.

    `words` is the column's normalized title, and `present` names the settings that other columns
    already provide.
    """
    if re.search(_DESCRIPTIVE_TITLE, words) and not _is_setting_anyway(words, cells):
        return None
    return _find_access_concern(words, cells, present) or _find_money_concern(words, cells, present)


def _is_setting_anyway(words: str, cells: Collection[str]) -> bool:
    """Return whether a column is a setting despite its descriptive title.

    An example is ``marketing budget`` with only numbers in its cells.

    `words` is the normalized title, and `cells` are the column's distinct values.
    """
    if _contains_word(words, "old|previous|former|last|id|code|mfa|2 fa|sso|newsletter"):
        return False
    are_numbers = all(re.fullmatch(r"[\d.,$ ]+", cell) for cell in cells)
    return are_numbers and _contains_word(words, r"\w*budget|limit|quota|ttl|expires?")


def _find_access_concern(
    words: str, cells: Collection[str], present: Collection[str]
) -> _Concern | None:
    """Return a concern if a column seems to suspend customers or to set an expiry date.

    The arguments are those of `_find_concern`. A harmless column gives None.
    """
    stops, allows = (
        _contains_word(words, f"(?:is)?(?:{STOPPED_PATTERN})"),
        _contains_word(words, f"(?:is)?(?:{ALLOWED_PATTERN})"),
    )
    are_booleans = all(parse_boolean(cell) is not None for cell in cells)
    if are_booleans and (stops or allows):
        if stops != _contains_word(words, "not?"):
            return _Concern("access", "suspended", "true means that the customer is suspended")
        return _Concern("access", "active", "false means that the customer is suspended")
    if _contains_word(words, EXPIRY_PATTERN) or words == "end":
        advice = 'Write the date in the column state, as in "active until 2027-02-01 then ended"'
        return _Concern("an expiry date", None, advice)
    is_status = _contains_word(words, "status|state|subscription|action") and any(
        is_stopped_status(cell) for cell in cells
    )
    if stops or allows or is_status or (words == "status" and "state" not in present):
        return _Concern("access", None, "Write active, suspended or ended in the column state")
    return None


def _find_money_concern(
    words: str, cells: Collection[str], present: Collection[str]
) -> _Concern | None:
    """Return a concern if a column seems to set a limit, its period, its currency or a plan.

    The arguments are those of `_find_concern`. A harmless column gives None.
    """
    if _contains_word(words, _PERIOD_WORDS) and any(
        re.fullmatch(r"daily|(?:day|week|month|year)(?:ly)?", cell.lower()) for cell in cells
    ):
        if "limit_reset" in present or "plan" in present:
            return None  # probably the billing period
        return _Concern("the period of a limit", "limit_reset", "it says when the limit resets")
    if _contains_word(words, "currency") and "limit" in present:
        is_dollars = all(cell.lower() in ("usd", "$", "us$") for cell in cells)
        return None if is_dollars else _Concern("a currency", None, "Convert limits to US dollars")
    if _contains_word(words, "tier") and "plan" not in present:
        return _Concern("a plan", "plan", "it holds the names of the group's plans")
    is_maximum = _contains_word(words, "max|maximum") and _contains_word(words, _MONEY_WORDS)
    has_numbers = any(re.search(r"\d", cell) for cell in cells)
    if (_contains_word(words, _LIMIT_WORDS) and (has_numbers or "limit" not in present)) or (
        _contains_word(words, _AMOUNT_WORDS)
        and has_numbers
        and (is_maximum or not _contains_word(words, _STATISTIC_WORDS))
    ):
        condition = "it holds US dollars for the period of limit_reset or of the group"
        return _Concern("a spending limit", "limit", condition)
    are_dollars = all(re.fullmatch(r"\$ ?[\d.,]+", cell) for cell in cells)
    if (
        are_dollars
        and not {"limit", "plan"} & {*present}
        and not _contains_word(words, _STATISTIC_WORDS)
    ):
        return _Concern(
            "a spending limit", "limit", "it is what the customer may spend in each period"
        )
    return None


def _contains_word(words: str, pattern: str) -> bool:
    """Return whether the pattern matches whole words in a space-separated text."""
    return re.search(f"(?:^| )(?:{pattern})(?: |$)", words) is not None


def _describe_concern(title: str, concern: _Concern, present: Collection[str]) -> str:
    """Return the error message for a column, with the options that resolve the concern."""
    if concern.name is None:
        advice = concern.advice
    elif setting_for_column(concern.name) in present:
        advice = f"Move its values into the column {setting_for_column(concern.name)} if they should apply"
    else:
        advice = f"If {concern.advice}, add {_format_map_option(title, concern.name)}"
    return (
        f"column {quote_untrusted(title)} seems to set {concern.subject}, but rotator does not read it. "
        f"{advice}. To import without the column, add {_format_ignore_option(title)}"
    )


def format_option(option: str, value: str) -> str:
    """Return an option with a value from the file, quoted for the shell."""
    return f"`{option} {shlex.quote(escape_control_characters(value))}`"


def _format_map_option(title: str, name: str) -> str:
    """Return the `--map-column` option that reads the column `title` as `name`, for a message."""
    return format_option("--map-column", f"{' '.join(title.split())}={name}")


def _format_ignore_option(title: str) -> str:
    """Return the `--ignore-column` option that skips the column `title`, for a message."""
    return format_option("--ignore-column", " ".join(title.split()))
