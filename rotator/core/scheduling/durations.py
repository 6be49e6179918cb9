"""Parsing and formatting of durations such as ``90s`` or ``1h30m``.

The notation is that of Vault and Prometheus, with days and weeks. Months and years are not units,
because they have no fixed length.
"""

import re
from datetime import timedelta
from decimal import Decimal
from itertools import pairwise

DURATION_SYNTAX = "a number and one of ms, s, m, h, d, w, as in 90s, 1h30m or '30 days'"
"""A description of what `parse_duration` accepts, for error messages."""

MAX_DURATION = timedelta(days=36500)
"""The longest accepted duration. Adding a longer one to a date could overflow."""

_MICROSECOND = timedelta(microseconds=1)
_MICROSECONDS_PER_UNIT = {
    "w": 604_800_000_000,
    "d": 86_400_000_000,
    "h": 3_600_000_000,
    "m": 60_000_000,
    "s": 1_000_000,
    "ms": 1_000,
}
_UNIT_ORDER = list(_MICROSECONDS_PER_UNIT)
_COMPONENT_REGEX = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,12})?)(ms|[smhdw])")
_SPELLED_UNIT_REGEX = re.compile(
    r"(?<=[0-9 ])(second|minute|hour|day|week)s?(?![a-z])", re.IGNORECASE
)
_INNER_SPACE_REGEX = re.compile(r"(?<=[0-9]) +(?=[a-z])|(?<=[a-z]) +(?=[0-9])")


class DurationSyntaxError(ValueError):
    """A text does not have the form of a duration. The message explains the syntax."""


def parse_duration(text: str) -> timedelta:
    """Parse a duration such as ``90s``, ``1.5h``, ``1h30m``, ``1d 12h`` or ``30 days``.

    Each unit may appear once, in descending order. ``0s`` is valid. A sign and a number without a
    unit are invalid, and so is a short unit in upper case, because ``1M`` could mean a month.

    Raises:
        ValueError: the text is not a valid duration. The message describes the expected form.
    """
    text = _SPELLED_UNIT_REGEX.sub(lambda unit: unit[1][0].lower(), text)
    text = _INNER_SPACE_REGEX.sub("", text)
    parts = list(_COMPONENT_REGEX.finditer(text))
    if not parts or "".join(part.group() for part in parts) != text:
        raise DurationSyntaxError(f"a duration is {DURATION_SYNTAX}")
    ranks = [_UNIT_ORDER.index(part.group(2)) for part in parts]
    if any(left >= right for left, right in pairwise(ranks)):
        raise ValueError("each unit may appear only once, the largest first, as in 1h30m")
    total = sum(Decimal(part.group(1)) * _MICROSECONDS_PER_UNIT[part.group(2)] for part in parts)
    if total != int(total):
        raise ValueError("a duration is a whole number of microseconds")
    if int(total) > MAX_DURATION // _MICROSECOND:
        raise ValueError(f"a duration is at most {MAX_DURATION.days}d")
    return timedelta(microseconds=int(total))


def format_duration(duration: timedelta) -> str:
    """Format a duration in the notation of `parse_duration`, with days as the largest unit.

    A non-negative duration parses back to the same value. A negative one, which is only ever
    displayed, gets a minus sign.
    """
    if duration < timedelta():
        return f"-{format_duration(-duration)}"
    rest = duration // _MICROSECOND
    parts = []
    for unit in ("d", "h", "m", "s"):
        count, rest = divmod(rest, _MICROSECONDS_PER_UNIT[unit])
        if count:
            parts.append(f"{count}{unit}")
    if rest:
        milliseconds = f"{rest // 1000}.{rest % 1000:03}".rstrip("0").rstrip(".")
        parts.append(f"{milliseconds}ms")
    return "".join(parts) or "0s"
