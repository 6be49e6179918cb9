"""Settings whose day is part of them: ``pro until 2027-02-01 then free``.

So one later write replaces all of it. A day begins at midnight UTC, as the months of limits do.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, date, datetime, time
from typing import Any

from rotator.core.customers.settings import Mistake

DATED = ("state", "plan", "limit")
"""The settings that can have a day."""

_STEP = re.compile(r"(\S+) until (\d{4}-\d\d-\d\d) then (\S.*)")
_AMOUNT = re.compile(r"\d+(\.\d+)?")
_FORM = 'a setting with a day must be as in "pro until 2027-02-01 then free"'


def is_dated(name: str, value: Any) -> bool:
    """Tell whether a setting changes on some day, or was meant to."""
    return name in DATED and isinstance(value, str) and " until " in value


def steps(name: str, value: str) -> Iterator[tuple[datetime, Any]]:
    """Yield what a setting with a day is, each time with the moment from which that counts.

    Raises:
        Mistake: it cannot be read.
    """
    begins = datetime.min.replace(tzinfo=UTC)
    while is_dated(name, value):
        step = _STEP.fullmatch(value)
        if step is None:
            raise Mistake(_FORM)
        yield begins, _plain(name, step[1])
        try:
            ends = midnight(date.fromisoformat(step[2]))
        except ValueError:
            raise Mistake(f"{step[2]} is no day") from None
        if ends <= begins:
            raise Mistake("each day must come after the one before")
        begins, value = ends, step[3]
    yield begins, _plain(name, value)


def midnight(day: date) -> datetime:
    """Return when a day begins."""
    return datetime.combine(day, time(), UTC)


def value_at(name: str, value: str, now: datetime) -> Any:
    """Return what a setting with a day is at some time."""
    return [each for begins, each in steps(name, value) if begins <= now][-1]


def to_come(dated: Mapping[str, str], now: datetime) -> list[tuple[datetime, str, Any]]:
    """Return which settings will change, the next one first: when, which, and to what."""
    found = (
        (begins, name, each)
        for name, value in dated.items()
        for begins, each in steps(name, value)
        if begins > now
    )
    return sorted(found, key=lambda each: each[:2])


def changing(before: Any, day: datetime, after: Any) -> str:
    """Return a setting that changes on a day."""
    return f"{_short(before)} until {day:%Y-%m-%d} then {_short(after)}"


def instead(name: str, value: Any, dated: Mapping[str, str], now: datetime) -> Any:
    """Return a setting with another value from some time on, which changes later as it would have."""
    for begins, each, after in to_come(dated, now):
        value = changing(value, begins, after) if each == name else value
    return value


def from_day(
    name: str, has: Any, day: datetime, value: Any, dated: Mapping[str, str], now: datetime
) -> Any:
    """Return a setting that gets a value on a day. What comes before stays, but a day for the same is moved."""
    for begins, each, after in to_come(dated, now):
        if each == name and begins < day and after != value:
            has = changing(has, begins, after)
    return changing(has, day, value)


def what_comes(dated: Mapping[str, str], now: datetime) -> str:
    """Say which settings will change, to what and when."""
    return "; ".join(
        f"{name} {_short(each)} from {begins:%Y-%m-%d %H:%M} UTC"
        for begins, name, each in to_come(dated, now)
    )


def _short(value: Any) -> str:
    return f"{value:.15g}" if isinstance(value, float) else str(value)


def _plain(name: str, value: str) -> Any:
    return float(value) if name == "limit" and _AMOUNT.fullmatch(value) else value
