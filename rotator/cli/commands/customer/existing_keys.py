"""Prints what ``customer import --key-column`` means for the customers' existing keys."""

from __future__ import annotations

from collections.abc import Sequence

from rotator.cli.output import echo, warn
from rotator.core.formatting import format_limit, format_names, format_utc_day, pluralize
from rotator.core.target import AccessState
from rotator.services.csv_import.existing_keys import ExistingKey


def print_existing_keys(keys: Sequence[ExistingKey]) -> None:
    """Print every limit that is lowered, the keys that are disabled, and the first rotation."""
    if not keys:
        return
    managed = sum(existing.is_adopted for existing in keys)
    already = f", {managed} already managed" if managed else ""
    echo(f"{pluralize(len(keys) - managed, 'existing key')} to take over{already}")
    if lowered := [line for line in map(_format_lower_limit, keys) if line]:
        echo(f"{pluralize(len(lowered), 'limit')} will be lowered, or get another period:")
        for line in lowered:
            echo(f"  {line}")
    stopped = [existing for existing in keys if existing.target.access is not AccessState.ACTIVE]
    if names := [existing.customer for existing in stopped if not existing.key.disabled]:
        echo(f"{pluralize(len(names), 'key')} will be disabled: {format_names(names, 5)}")
    new = (existing for existing in stopped if not existing.is_adopted)
    if names := [existing.customer for existing in new if existing.key.disabled]:
        echo(
            f"{pluralize(len(names), 'key')} already disabled: {format_names(names, 5)}. "
            "`rotator customer resume` replaces such a key instead of enabling it"
        )
    _warn_about_copies(keys)


def _format_lower_limit(existing: ExistingKey) -> str:
    """Return a key's old and new limit, or "" if the limit is not lowered."""
    key = existing.key
    limit = existing.lower_limit
    if limit is None or limit.amount is None:
        return ""
    before = "no limit" if key.limit is None else format_limit(key.limit, key.limit_reset)
    change = f"{existing.customer}: {before} -> {format_limit(limit.amount, limit.reset)}"
    if not existing.is_exempt:
        return change
    when = "from the next reset" if limit.reset else "only once you raise it above the spending"
    return f"{change}; already spent, so the limit applies {when}"


def _warn_about_copies(keys: Sequence[ExistingKey]) -> None:
    """Warn that a rotation ends the copies of the keys, and say when and how to prevent that."""
    rotations = [
        (existing.first_rotation, existing.customer) for existing in keys if existing.first_rotation
    ]
    when = "No rotation is scheduled while these customers are suspended or on hold."
    if rotations:
        first_at, customer = min(rotations)
        last_at, _ = max(rotations)
        last = f", and the last on {format_utc_day(last_at)}" if len(rotations) > 1 else ""
        when = f"The first is due on {format_utc_day(first_at)} ({customer}){last}."
    warn(
        "a copy of a key outside the store stops working after the key's first rotation, as soon "
        f"as the key is idle. {when} To prevent that, have your application read the keys from the "
        "store. To gain time, raise `min_age` and `every` in the customers' policy, or run "
        "`rotator hold ID --why TEXT` for one customer."
    )
