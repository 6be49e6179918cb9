"""Detection of customer records that try to stop access through a field other than `state`.

Such a field belongs to the billing service and may mean something else, so rotator only reports it,
and the customer's key keeps working.
"""

import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from rotator.core.customers.roster import SyncResult
from rotator.core.customers.settings import try_parse_settings
from rotator.core.customers.vocabulary import (
    ALLOWED_PATTERN,
    EXPIRY_PATTERN,
    STOPPED_PATTERN,
    is_stopped_status,
    normalize_words,
    parse_boolean,
)
from rotator.core.target import AccessState

_FIELD_PREFIX_PATTERN = (
    "(?:(?:is|has|account|customer|member|membership|user|target|api|key|access|subscription"
    "|billing|stripe) )*"
)
"""Words that may precede the keyword. Others, as in ``newsletter_disabled``, change the subject."""

_TIME_SUFFIX_PATTERN = "(?: (?:at|on|date|since|until|at period end))?"
_MAX_KEYWORD_LENGTH = 64
"""Longer names and values are free text."""


def find_ignored_stops(sync_result: SyncResult, records: Mapping[str, Any]) -> dict[str, str]:
    """Return, for each active customer, a field of their record that seems to request a stop.

    The field's name consists only of known words, so it is safe to print. Its value may be a
    secret. Customers without such a field are omitted. So are those whose stop is already scheduled
    or deferred, and those whose record cannot be parsed.
    """
    stops: dict[str, str] = {}
    deferred = set(sync_result.deferred_stops)
    for name, customer in sync_result.roster.customers.items():
        is_scheduled = "state" in customer.schedules and not customer.schedules["state"].endswith(
            AccessState.ACTIVE
        )
        if customer.access is not AccessState.ACTIVE or is_scheduled or name in deferred:
            continue
        # A record that cannot be parsed is reported as a validation error.
        record = try_parse_settings(records.get(name, {})) or {}
        for field, value in record.items():
            if (
                len(field) <= _MAX_KEYWORD_LENGTH
                and (is_stop := _select_stop_predicate(field))
                and is_stop(value)
            ):
                stops[name] = field
                break
    return stops


@lru_cache  # thousands of records have the same field names
def _select_stop_predicate(field: str) -> Callable[[Any], bool] | None:
    """Return the predicate for a field's values that request a stop, or None if it is unrelated."""
    words = normalize_words(field)
    if re.fullmatch(
        f"{_FIELD_PREFIX_PATTERN}(?:{STOPPED_PATTERN}|{EXPIRY_PATTERN}){_TIME_SUFFIX_PATTERN}",
        words,
    ):
        return _is_set
    if re.fullmatch(f"{_FIELD_PREFIX_PATTERN}(?:{ALLOWED_PATTERN})", words):
        return _is_negative
    if field != "state" and re.fullmatch(
        f"{_FIELD_PREFIX_PATTERN}(?:status|state|subscription)", words
    ):
        return _is_negative
    return None


def _is_set(value: Any) -> bool:
    """Return whether a flag or date, such as that of a `cancelled_at` field, is set."""
    return bool(value) and parse_boolean(value) is not False and value not in ("never", "null")


def _is_negative(value: Any) -> bool:
    """Return whether a value is false, or a status such as ``cancelled``."""
    is_word = isinstance(value, str) and len(value) <= _MAX_KEYWORD_LENGTH
    return parse_boolean(value) is False or (is_word and is_stopped_status(value))
