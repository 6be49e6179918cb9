"""Settings whose day is part of them: ``pro until 2027-02-01 then free``.

So one later write replaces all of it. A day begins at midnight UTC, as the months of limits do.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, date, datetime, time
from typing import Any

from rotator.core.customers.settings import InvalidSettingError

SCHEDULABLE_SETTINGS = ("state", "plan", "limit")
"""The settings that can have a day."""

_SCHEDULE_STEP = re.compile(r"(\S+) until (\d{4}-\d\d-\d\d) then (\S.*)")
_AMOUNT = re.compile(r"\d+(\.\d+)?")
_SYNTAX_ERROR_MESSAGE = 'a setting with a day must be as in "pro until 2027-02-01 then free"'


def is_schedule(name: str, value: Any) -> bool:
    """Tell whether a setting changes on some day, or was meant to."""
    return name in SCHEDULABLE_SETTINGS and isinstance(value, str) and " until " in value


def parse_schedule(name: str, value: str) -> Iterator[tuple[datetime, Any]]:
    """Yield what a setting with a day is, each time with the moment from which that counts.

    Raises:
        Mistake: it cannot be read.
    """
    begins = datetime.min.replace(tzinfo=UTC)
    while is_schedule(name, value):
        step = _SCHEDULE_STEP.fullmatch(value)
        if step is None:
            raise InvalidSettingError(_SYNTAX_ERROR_MESSAGE)
        yield begins, _parse_value(name, step[1])
        try:
            ends = utc_midnight(date.fromisoformat(step[2]))
        except ValueError:
            raise InvalidSettingError(f"{step[2]} is no day") from None
        if ends <= begins:
            raise InvalidSettingError("each day must come after the one before")
        begins, value = ends, step[3]
    yield begins, _parse_value(name, value)


def utc_midnight(day: date) -> datetime:
    """Return when a day begins."""
    return datetime.combine(day, time(), UTC)


def evaluate_schedule(name: str, value: str, now: datetime) -> Any:
    """Return what a setting with a day is at some time."""
    return [each for begins, each in parse_schedule(name, value) if begins <= now][-1]


def upcoming_changes(dated: Mapping[str, str], now: datetime) -> list[tuple[datetime, str, Any]]:
    """Return which settings will change, the next one first: when, which, and to what."""
    found = (
        (begins, name, each)
        for name, value in dated.items()
        for begins, each in parse_schedule(name, value)
        if begins > now
    )
    return sorted(found, key=lambda each: each[:2])


def append_schedule_step(before: Any, day: datetime, after: Any) -> str:
    """Return a setting that changes on a day."""
    return f"{_format_value(before)} until {day:%Y-%m-%d} then {_format_value(after)}"


def replace_current_value(name: str, value: Any, dated: Mapping[str, str], now: datetime) -> Any:
    """Return a setting with another value from some time on, which changes later as it would have."""
    for begins, each, after in upcoming_changes(dated, now):
        value = append_schedule_step(value, begins, after) if each == name else value
    return value


def schedule_value(
    name: str, has: Any, day: datetime, value: Any, dated: Mapping[str, str], now: datetime
) -> Any:
    """Return a setting that gets a value on a day. What comes before stays, but a day for the same is moved."""
    for begins, each, after in upcoming_changes(dated, now):
        if each == name and begins < day and after != value:
            has = append_schedule_step(has, begins, after)
    return append_schedule_step(has, day, value)


def format_upcoming_changes(dated: Mapping[str, str], now: datetime) -> str:
    """Say which settings will change, to what and when."""
    return "; ".join(
        f"{name} {_format_value(each)} from {begins:%Y-%m-%d %H:%M} UTC"
        for begins, name, each in upcoming_changes(dated, now)
    )


def _format_value(value: Any) -> str:
    return f"{value:.15g}" if isinstance(value, float) else str(value)


def _parse_value(name: str, value: str) -> Any:
    return float(value) if name == "limit" and _AMOUNT.fullmatch(value) else value
