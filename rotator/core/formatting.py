"""Formatters for times, durations, money, limits and names, shared by all output."""

import itertools
from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from math import inf
from zoneinfo import ZoneInfo
lazy from difflib import get_close_matches

from rotator.core.target import NEVER_RESETS, KeySettings
from rotator.redaction import escape_control_characters, mask_keys

_MAX_QUOTED_CHARS = 60
_PERIOD_SUFFIXES = {
    "daily": "/day",
    "weekly": "/week",
    "monthly": "/month",
    NEVER_RESETS: " lifetime",
}


def quote_untrusted(text: str) -> str:
    """Quote untrusted text for use in a message: truncated, with control characters escaped.

    Backticks become apostrophes, because messages use backticks to mark commands to run.
    """
    text = mask_keys(text)  # first, because a truncated key is harder to recognize
    short = text if len(text) <= _MAX_QUOTED_CHARS else f"{text[:_MAX_QUOTED_CHARS]}..."
    return f'"{escape_control_characters(short.replace("`", chr(39)))}"'


def format_timestamp(at: datetime | None) -> str | None:
    """Format a UTC time for JSON: RFC 3339 with milliseconds and ``Z``. None stays None."""
    if at is None:
        return None
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_local_time(at: datetime, zone: ZoneInfo) -> str:
    """Format a time in the given time zone, such as ``2026-03-01 09:30 Europe/Berlin``."""
    return f"{at.astimezone(zone):%Y-%m-%d %H:%M} {zone}"


def format_utc_day(at: datetime) -> str:
    """Format a time in UTC with its weekday, such as ``Friday, 2026-03-06, 00:00 UTC``.

    Dates that affect spending use this format, because OpenRouter resets limits at midnight UTC.
    """
    return f"{at.astimezone(UTC):%A, %Y-%m-%d, %H:%M} UTC"


def format_age(seconds: float) -> str:
    """Format a duration approximately, in a single unit, such as ``29d``, ``90m`` or ``45s``."""
    for suffix, unit_seconds in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * unit_seconds or (unit_seconds <= seconds and suffix == "d"):
            return f"{seconds / unit_seconds:.0f}{suffix}"
    return f"{max(0, seconds):.0f}s"


def format_share(fraction: float) -> str:
    """Format the spent share of a limit. Rounding never makes a limit look spent."""
    return f"{fraction if fraction >= 1 else min(fraction, 0.99):.0%}"


def format_money(amount: float | None) -> str:
    """Format US dollars rounded to cents, such as ``$50`` or ``$1,234.50``; ``?`` if unknown.

    A positive amount that would round to zero is ``under $0.01``.
    """
    if amount is None:
        return "?"
    return "under $0.01" if 0 < amount < 0.005 else f"${amount:,.2f}".removesuffix(".00")


def format_exact_money(amount: float) -> str:
    """Format US dollars like `format_money`, but keep fractions of a cent, as in ``$0.0001``.

    Limits use this format, so that two different limits never look the same.
    """
    # 15 significant digits hide floating-point error, and Decimal avoids an exponent.
    dollars, _, fraction = f"{Decimal(f'{amount:.15g}'):,f}".partition(".")
    return f"${dollars}.{fraction:0<2}" if fraction else f"${dollars}"


def format_limit(amount: float, reset: str | None) -> str:
    """Format a limit with its period, such as ``$50/month``, or ``$5 lifetime`` without a reset."""
    reset = reset or NEVER_RESETS
    # An audit record that a later release wrote may name a period that this release does not know.
    return format_exact_money(amount) + _PERIOD_SUFFIXES.get(reset, f" {reset}")


def format_optional_limit(amount: float | None, reset: str | None) -> str:
    """Format a limit like `format_limit`, or return "none" for a key without a limit."""
    return "none" if amount is None else format_limit(amount, reset)


def format_limit_argument(amount: str, reset: str | None) -> str:
    """Format a limit for a command, such as ``AMOUNT/month`` or ``5/never``."""
    return amount + ("/never" if reset in (None, NEVER_RESETS) else _PERIOD_SUFFIXES[str(reset)])


def format_inherited_limit(amount: float, reset: str | None) -> str:
    """Format what a new key inherits of a limit, which is not all of a lifetime limit."""
    limit = format_limit(amount, reset)
    return limit if reset else f"what is left of {limit}"


def format_configured_limit(settings: KeySettings) -> str:
    """Format a configured limit like `format_limit`, or as ``unlimited``, or ``-`` if none is set.

    The period is omitted if the settings leave it to be inherited from the served key.
    """
    limit, reset = settings.limit, settings.limit_reset
    if limit is None or limit == inf:
        return "-" if limit is None else "unlimited"
    return format_exact_money(limit) if reset is None else format_limit(limit, reset)


def format_names(names: Collection[str], max_names: int = 3) -> str:
    """List the first names and count the rest, such as ``a, b, c and 4 more``.

    A single name beyond `max_names` is listed too, because "and 1 more" would save no space.
    """
    if len(names) <= max_names + 1:
        return ", ".join(names)
    return f"{', '.join(list(names)[:max_names])} and {len(names) - max_names} more"


def find_closest_match(word: str, known: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Return the known word most similar to a misspelled word, or None if none is close enough."""
    return next(iter(get_close_matches(word, list(known), 1, cutoff)), None)


def format_suggestion(word: str, known: Iterable[str]) -> str:
    """Return ``did you mean "..."?`` for a misspelled word, or "" if no known word is similar."""
    closest = find_closest_match(word, known)
    return f'did you mean "{closest}"?' if closest is not None else ""


def iter_numbered_names(name: str, max_base_chars: int | None = None) -> Iterator[str]:
    """Yield ``name``, ``name-2``, ``name-3`` and so on, from which a caller picks a free name.

    `max_base_chars` shortens the part before a number, for names that have a maximum length.
    """
    yield name
    for number in itertools.count(2):
        yield f"{name[:max_base_chars]}-{number}"


def capitalize_first(text: str) -> str:
    """Return text with its first letter in upper case, to begin a sentence."""
    return text[:1].upper() + text[1:]


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun, such as ``1 target`` or ``2 targets``."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_target_count(count: int) -> str:
    """Format a number of targets for a sentence, such as ``one target`` or ``1,000 targets``."""
    return "one target" if count == 1 else f"{count:,} targets"


def format_until_reset(at: datetime | None, name: str = "limit") -> str:
    """Return text such as ``until 1 January``, or ``until you raise the limit`` for None."""
    return f"until {at.day} {at:%B}" if at is not None else f"until you raise the {name}"


def format_time_ago(at: datetime | None, now: datetime) -> str:
    """Format a past time relative to now, such as ``5m ago``, or ``not yet`` for None."""
    return "not yet" if at is None else f"{format_age((now - at).total_seconds())} ago"


def format_time_until(at: datetime | None, now: datetime) -> str:
    """Format a future time relative to now: ``in 5d``, ``now`` if it is due, or ``-`` for None."""
    if at is None:
        return "-"
    remaining = at - now
    if remaining <= timedelta(seconds=1):
        return "now"
    return f"in {format_age(remaining.total_seconds())}"


def short_hash(key_hash: str | None) -> str:
    """Return the first 12 digits of a key's hash, which identify the key in commands."""
    return key_hash[:12] if key_hash is not None else "(no key)"
