"""Scheduled customer settings, such as ``pro until 2027-02-01 then free``.

The dates are part of the setting's value, so a later write replaces the whole schedule. A date
takes effect at midnight UTC, which is also when limits reset.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, date, datetime, time
from typing import Any

from rotator.core.customers.settings import InvalidSettingError
from rotator.core.target import AccessState

SCHEDULABLE_SETTINGS = ("state", "plan", "limit")
"""The settings that accept a schedule."""

_SCHEDULE_STEP = re.compile(r"(\S+) until (\d{4}-\d\d-\d\d) then (\S.*)")
_AMOUNT = re.compile(r"\d+(\.\d+)?")
_SYNTAX_ERROR_MESSAGE = 'a scheduled setting must have the form "pro until 2027-02-01 then free"'


def is_schedule(name: str, value: Any) -> bool:
    """Return whether a setting's value looks like a schedule, valid or not."""
    return name in SCHEDULABLE_SETTINGS and isinstance(value, str) and " until " in value


def parse_schedule(name: str, value: str) -> Iterator[tuple[datetime, Any]]:
    """Yield (start, value) for each step of a schedule. The first step starts at `datetime.min`.

    A plain value yields one step.

    Raises:
        InvalidSettingError: the syntax or a date is invalid, or the dates are not in ascending
            order.
    """
    starts_at = datetime.min.replace(tzinfo=UTC)
    while is_schedule(name, value):
        step = _SCHEDULE_STEP.fullmatch(value)
        if step is None:
            raise InvalidSettingError(_SYNTAX_ERROR_MESSAGE)
        yield starts_at, _parse_value(name, step[1])
        try:
            ends_at = utc_midnight(date.fromisoformat(step[2]))
        except ValueError:
            raise InvalidSettingError(f"{step[2]} is not a valid date") from None
        if ends_at <= starts_at:
            raise InvalidSettingError("each date must be later than the previous one")
        starts_at, value = ends_at, step[3]
    yield starts_at, _parse_value(name, value)


def utc_midnight(day: date) -> datetime:
    """Return the start of a day in UTC."""
    return datetime.combine(day, time(), UTC)


def evaluate_schedule(name: str, value: str, now: datetime) -> Any:
    """Return the value that a scheduled setting has at `now`."""
    return [
        step_value for starts_at, step_value in parse_schedule(name, value) if starts_at <= now
    ][-1]


def upcoming_changes(
    schedules: Mapping[str, str], now: datetime
) -> list[tuple[datetime, str, Any]]:
    """Return (time, setting name, new value) for each change after `now`, the earliest first."""
    changes = (
        (starts_at, name, step_value)
        for name, value in schedules.items()
        for starts_at, step_value in parse_schedule(name, value)
        if starts_at > now
    )
    return sorted(changes, key=lambda change: change[:2])


def append_schedule_step(before: Any, day: datetime, after: Any) -> str:
    """Return the schedule ``BEFORE until DAY then AFTER``. `before` may be a schedule itself."""
    return f"{_format_value(before)} until {day:%Y-%m-%d} then {_format_value(after)}"


def replace_current_value(
    name: str, value: Any, schedules: Mapping[str, str], now: datetime
) -> Any:
    """Return a setting that has `value` now, and keeps its scheduled future changes."""
    for starts_at, setting, later_value in upcoming_changes(schedules, now):
        value = append_schedule_step(value, starts_at, later_value) if setting == name else value
    return value


def find_scheduled_end(schedules: Mapping[str, str], now: datetime) -> datetime | None:
    """Return when the customer's access is next scheduled to end, or None."""
    for starts_at, name, value in upcoming_changes(schedules, now):
        if name == "state" and value == AccessState.ENDED:
            return starts_at
    return None


def state_until_scheduled_end(
    state: AccessState, schedules: Mapping[str, str], now: datetime
) -> str:
    """Return a `state` setting that applies from now until the scheduled end, if there is one.

    Every other scheduled change of state is dropped.
    """
    end = find_scheduled_end(schedules, now)
    return str(state) if end is None else append_schedule_step(state, end, AccessState.ENDED)


def schedule_value(
    name: str, current: Any, day: datetime, value: Any, schedules: Mapping[str, str], now: datetime
) -> Any:
    """Return a schedule that changes a setting from `current` to `value` on `day`.

    Changes that are scheduled before that day are kept, except a change to the same value, which
    moves to `day`. Changes on or after that day are dropped.
    """
    for starts_at, setting, later_value in upcoming_changes(schedules, now):
        if setting == name and starts_at < day and later_value != value:
            current = append_schedule_step(current, starts_at, later_value)
    return append_schedule_step(current, day, value)


def format_upcoming_changes(schedules: Mapping[str, str], now: datetime) -> str:
    """Return text such as ``plan free from 2027-02-01 00:00 UTC``, or "" if no change is coming."""
    return "; ".join(
        f"{name} {_format_value(value)} from {starts_at:%Y-%m-%d %H:%M} UTC"
        for starts_at, name, value in upcoming_changes(schedules, now)
    )


def _format_value(value: Any) -> str:
    """Format one value for a setting's schedule. A whole number has no decimal point."""
    return f"{value:.15g}" if isinstance(value, float) else str(value)


def _parse_value(name: str, value: str) -> Any:
    """Convert an amount of the setting `limit` to a float. Any other value stays text."""
    return float(value) if name == "limit" and _AMOUNT.fullmatch(value) else value
