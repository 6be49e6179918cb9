"""One customer: what their settings say, as a sign-up service or a person wrote them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from math import inf
from typing import Any, Final, Literal, cast

from rotator.core.keys.marker import CUSTOMER_ID_PATTERN
from rotator.core.target import NEVER_RESETS, AccessState, LimitReset

INHERIT_RESET: Final = "group"
"""Says of a limit that it starts afresh when the group's does, and is for life if that is."""

UNLIMITED = "unlimited"

_CUSTOMER_ID = re.compile(CUSTOMER_ID_PATTERN)
_RELATIVE_LIMIT = re.compile(r"([+\-\u2212]) ?\$? ?([0-9]{1,9}(?:[.,][0-9]{1,6})?)")
_LIMIT_RESETS = ("daily", "weekly", "monthly", NEVER_RESETS)
DEFAULT: Final = "default"
"""Gives a customer what a new one would get."""
UNKNOWN_POLICY_MESSAGE = "policy must be the name of a policy in rotator's configuration"


@dataclass(frozen=True, slots=True)
class LimitIncrease:
    """A higher limit for a while, from a person.

    Attributes:
        limit: in US dollars; `inf` for no limit.
        until: when it ends.
    """

    limit: float
    until: datetime


@dataclass(frozen=True, slots=True)
class Customer:
    """What was accepted of a member's settings. None means the group's own setting.

    Each field between the first two and `stopped_at` has a row in `SETTING_PARSERS`.

    Attributes:
        access: whether its keys may work.
        since: when that was accepted.
        plan: the name of its plan. The next three fields are then what that comes to: so they stay if
            the plan vanishes, and release 2, which knows no plans, changes nothing.
        limit: spending cap in US dollars; `inf` for no limit.
        limit_reset: when the cap starts afresh. With None the served key decides where the group says
            nothing. So it was in earlier releases, and it stays so until the setting changes.
        policy: a policy's name.
        stopped_at: when its settings last stopped it. None if they never did, or if a person named it,
            which counts for no `max_ended`.
        limit_increase: what counts instead of a lower `limit`, or None.
        capped: whether the group's `max_limit` holds for amount and period together. Not for settings that
            were accepted when only the amount counted, nor where that makes no difference.
        schedules: the settings that were written with a day (`rotator.core.customers.scheduled_settings`), by name.
    """

    access: AccessState
    since: datetime
    plan: str | None = None
    limit: float | None = None
    limit_reset: LimitReset | Literal["never", "group"] | None = None
    policy: str | None = None
    stopped_at: datetime | None = None
    limit_increase: LimitIncrease | None = None
    capped: bool = False
    schedules: Mapping[str, str] = field(default_factory=dict)


class InvalidSettingError(ValueError):
    """A member's settings cannot be used. The message has nothing of what somebody wrote."""


def merge_settings(
    before: Any,
    settings: Mapping[str, Any],
    is_prepaid_plan: Callable[[Any], bool] = lambda _: False,
) -> dict[str, Any]:
    """Return a member's settings as written, with some of them changed.

    With a new plan, a limit of its own goes: it would not count. So does a misspelt name of what is set.

    Args:
        is_prepaid_plan: tells whether a plan is prepaid on some day. Between two of those, the limit stays.
    """
    try:
        known = parse_settings(before) if before is not None else {}
    except InvalidSettingError:
        known = {}  # the new settings replace what could not be read as settings
    keeps = is_prepaid_plan(known.get("plan")) and is_prepaid_plan(settings.get("plan"))
    replaced = {*settings, *(PLAN_CONTROLLED_SETTINGS if "plan" in settings and not keeps else ())}
    return {name: x for name, x in known.items() if _match_setting_name(name) not in replaced} | {
        **settings
    }


def parse_settings(value: Any) -> Mapping[str, Any]:
    """Return settings that were written as an object, or as the same in a string."""
    if isinstance(value, str):  # `vault kv patch` can store nothing else
        try:
            value = json.loads(value)
        except (ValueError, RecursionError):
            value = None
    if not isinstance(value, dict):
        raise InvalidSettingError('must be settings, such as {"state": "active", "limit": 20}')
    return value


def reject_misspelled_settings(settings: Mapping[str, Any]) -> None:
    """Refuse settings if one has a wrong name. All other names are facts that a shop keeps there.

    Raises:
        Mistake: which setting was meant, and nothing of what was written: that may be a secret.
    """
    decided = {*settings, *(PLAN_CONTROLLED_SETTINGS if "plan" in settings else ())}
    for name in settings.keys() - {*SETTING_NAMES}:
        for meant in find_similar_settings(name):
            holds_back = _RESTRICTIVE_VALUE_PATTERNS.get(meant) if meant not in decided else None
            is_costly = holds_back and re.fullmatch(holds_back, str(settings[name]).lower())
            if is_costly or meant == _match_setting_name(name):
                raise InvalidSettingError(f'a setting has a wrong name (did you mean "{meant}"?)')


@lru_cache  # thousands of customers have the same names
def find_similar_settings(name: str) -> tuple[str, ...]:
    """Return the settings that somebody may mean by a name such as ``Status`` or ``monthly_limit``."""
    stems = ((each, _SETTING_NAME_STEMS.get(each, each)) for each in SETTING_NAMES)
    return tuple(
        each for each, x in stems if x in _normalize_name(name) or _match_setting_name(name) == each
    )


@lru_cache
def _match_setting_name(name: str) -> str | None:
    """Return the setting that a name is but for one letter, upper case and underscores, or None."""
    return next(
        (
            each
            for each in SETTING_NAMES
            if _is_within_one_edit(_normalize_name(name), _normalize_name(each))
        ),
        None,
    )


def _normalize_name(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())


def _is_within_one_edit(word: str, known: str) -> bool:
    """Tell whether at most one letter is wrong, missing or too much, or two are swapped."""
    while word and known and word[0] == known[0]:
        word, known = word[1:], known[1:]
    swapped = known[1::-1] + known[2:]
    return word in (known[1:], swapped) or word[1:] in (known, known[1:])


def is_valid_customer_id(name: str) -> bool:
    """Tell whether this can be a member's id."""
    return _CUSTOMER_ID.fullmatch(name) is not None


def validate_customer_id(name: str) -> None:
    """Refuse what cannot be a member's id.

    Raises:
        ValueError: what would be right.
    """
    if not is_valid_customer_id(name):
        raise InvalidSettingError(
            "the id must have 1 to 128 of a-z, A-Z, 0-9 and . _ @ + -, and begin with a letter or a digit; "
            "a customer's number is best"
        )


def parse_access(value: Any) -> AccessState:
    """Return a member's state.

    Raises:
        ValueError: it is none. The message says what would be right, and nothing of what somebody wrote.
    """
    if value not in tuple(AccessState):
        raise InvalidSettingError('state must be "active", "suspended" or "ended"')
    return AccessState(value)


def parse_setting(name: str, value: Any) -> Any:
    """Return a setting of a member as it is kept: None for the group's own.

    Raises:
        ValueError: as `parse_access`.
    """
    return None if value == DEFAULT else SETTING_PARSERS[name](value)


def parse_relative_limit(limit: Any) -> float | None:
    """Return by how much somebody wants to change a limit, who wrote it with a sign, or None."""
    found = _RELATIVE_LIMIT.fullmatch(limit.strip()) if isinstance(limit, str) else None
    if found is None:
        return None
    amount = float(found[2].replace(",", "."))
    return amount if found[1] == "+" else -amount


def encode_setting(value: Any) -> Any:
    """Return a setting, or an amount, as documents have it."""
    return UNLIMITED if value == inf else value


def _parse_limit(value: Any) -> float:
    if value == UNLIMITED:
        return inf
    number = isinstance(value, int | float) and not isinstance(value, bool)
    # No comparison is true of NaN, and an integer may be too large for a float.
    if not (number and 0 <= value < 1e300):
        raise InvalidSettingError('limit must be a number of US dollars, "unlimited" or "default"')
    return float(value)


def _parse_limit_reset(value: Any) -> LimitReset | Literal["never"]:
    if value not in _LIMIT_RESETS:
        raise InvalidSettingError(
            'limit_reset must be "daily", "weekly", "monthly", "never" or "default"'
        )
    return cast("LimitReset", value)


def _parse_policy(value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidSettingError(UNKNOWN_POLICY_MESSAGE)
    return value


def _parse_plan(value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidSettingError("plan must be the name of a plan")
    return value


SETTING_PARSERS: Mapping[str, Callable[[Any], Any]] = {
    "plan": _parse_plan,
    "limit": _parse_limit,
    "limit_reset": _parse_limit_reset,
    "policy": _parse_policy,
}
"""What can be set for a member besides its state, and what reads each as it was written.

The secret, the roster and the columns of an import have the same names.
"""

SETTING_NAMES = ("state", *SETTING_PARSERS)

_SETTING_NAME_STEMS = {"state": "stat", "limit_reset": "reset"}
"""What other names for a setting have in them, if not its own name."""

_RESTRICTIVE_VALUE_PATTERNS = {"state": "suspended|ended", "limit": r"\$? ?\d{1,6}([.,]\d*)?"}
"""Values that would cost money if they were overlooked under a similar name."""

PLAN_CONTROLLED_SETTINGS = tuple(name for name in SETTING_PARSERS if name != "plan")
"""What a plan decides for those who have one."""
