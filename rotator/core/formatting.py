"""Instants, lengths of time, money, limits and names as people read them, in every output alike."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import UTC, datetime, timedelta
from math import inf
from zoneinfo import ZoneInfo

from rotator.core.target import NEVER_RESETS, KeySettings
from rotator.redaction import escape_control_characters

_MAX_QUOTED_CHARS = 60


def quote_untrusted(text: str) -> str:
    """Return what somebody else wrote as it stands in our sentences: short, and on one line.

    Without a backtick: that would begin a command, or end one.
    """
    short = text if len(text) <= _MAX_QUOTED_CHARS else f"{text[:_MAX_QUOTED_CHARS]}..."
    return f'"{escape_control_characters(short.replace("`", chr(39)))}"'


def format_timestamp(at: datetime | None) -> str | None:
    """Return an instant as JSON shows it: RFC 3339 in UTC, milliseconds, closing ``Z``."""
    if at is None:
        return None
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_local_time(at: datetime, zone: ZoneInfo) -> str:
    """Return an instant as a clock in the zone of its schedule shows it, with the zone's name."""
    return f"{at.astimezone(zone):%Y-%m-%d %H:%M} {zone}"


def format_utc_day(at: datetime) -> str:
    """Return when a day begins by which money is counted."""
    return f"{at.astimezone(UTC):%A, %Y-%m-%d, %H:%M} UTC"


def format_age(seconds: float) -> str:
    """Return a length of time in the one unit that says most, such as ``29d`` or ``5m``."""
    for name, unit in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * unit or (unit <= seconds and name == "d"):
            return f"{seconds / unit:.0f}{name}"
    return f"{max(0, seconds):.0f}s"


def format_money(amount: float | None) -> str:
    """Return an amount of US dollars, such as ``$1,234.50``, or ``?`` if it is unknown."""
    if amount is None:
        return "?"
    return "under $0.01" if 0 < amount < 0.005 else f"${amount:,.2f}"


def format_limit(amount: float, reset: str | None) -> str:
    """Return what a key may spend, such as ``$20 monthly`` or ``$5 in all``."""
    return f"${amount:,.15g} {reset or 'in all'}"


def format_configured_limit(settings: KeySettings) -> str:
    """Return a limit in US dollars, such as ``20 monthly`` or ``5 in all``, or ``-`` if nothing says it."""
    limit, reset = settings.limit, settings.limit_reset
    if limit is None or limit == inf:
        return "-" if limit is None else "unlimited"
    return f"{limit:.15g} {'in all' if reset == NEVER_RESETS else reset or ''}".rstrip()


def format_names(names: Collection[str], max_names: int = 3) -> str:
    """Return some names, and how many more there are."""
    more = f" and {len(names) - max_names} more" if len(names) > max_names else ""
    return f"{', '.join(list(names)[:max_names])}{more}"


def find_closest_match(word: str, known: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Return which of the known words somebody may have meant, or None."""
    from difflib import get_close_matches  # only a mistake needs it

    return next(iter(get_close_matches(word, list(known), 1, cutoff)), None)


def format_suggestion(word: str, known: Iterable[str]) -> str:
    """Return the question "did you mean ...?", or "" if nothing is like the word."""
    found = find_closest_match(word, known)
    return f'did you mean "{found}"?' if found is not None else ""


def pluralize(count: int, noun: str) -> str:
    """Return a count with its noun, such as ``1 target`` or ``2 targets``."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_target_count(count: int) -> str:
    """Return a number of targets in words, such as ``one target`` or ``1,000 targets``."""
    return "one target" if count == 1 else f"{count:,} targets"


def format_until_reset(at: datetime | None) -> str:
    """Return until when a limit is spent, such as ``until 1 January``."""
    return f"until {at.day} {at:%B}" if at is not None else "until you raise the limit"


def format_time_ago(at: datetime | None, now: datetime) -> str:
    """Return a past instant as people read it: ``5m ago``, or ``not yet`` for none."""
    return "not yet" if at is None else f"{format_age((now - at).total_seconds())} ago"


def format_time_until(at: datetime | None, now: datetime) -> str:
    """Return a future instant as people read it: ``in 5d``, ``now``, or ``-`` for none."""
    if at is None:
        return "-"
    left = at - now
    return "now" if left <= timedelta(seconds=1) else f"in {format_age(left.total_seconds())}"
