"""Prints what ``customer import --key-column`` means for the customers' existing keys."""

from collections.abc import Sequence

from rotator.cli.output import echo, warn
from rotator.core.formatting import (
    format_inherited_limit,
    format_limit,
    format_money,
    format_names,
    format_utc_day,
    pluralize,
)
from rotator.core.target import AccessState
from rotator.services.csv_import.existing_keys import ExistingKey


def print_existing_keys(keys: Sequence[ExistingKey]) -> None:
    """Print how limits, expiries and invoices change, what is disabled, and the first rotation."""
    if not keys:
        return
    managed = sum(existing.is_adopted for existing in keys)
    already = f", {managed} already managed" if managed else ""
    echo(f"{pluralize(len(keys) - managed, 'existing key')} to take over{already}")
    _print_limits(keys)
    _print_expiries(keys)
    _print_earlier_spending(keys)
    stopped = [existing for existing in keys if existing.target.access is not AccessState.ACTIVE]
    if names := [existing.customer for existing in stopped if not existing.key.disabled]:
        echo(f"{pluralize(len(names), 'key')} will be disabled: {format_names(names, 5)}")
    new = (existing for existing in stopped if not existing.is_adopted)
    if names := [existing.customer for existing in new if existing.key.disabled]:
        echo(
            f"{pluralize(len(names), 'key')} already disabled: {format_names(names, 5)}. "
            "`rotator customer resume` replaces such a key instead of enabling it"
        )
    if rotated := [
        existing
        for existing in keys
        if existing.target.policy.has_schedule or existing.first_rotation
    ]:
        _warn_about_copies(rotated)


def _print_list(noun: str, effect: str, lines: Sequence[str]) -> None:
    if lines:
        echo(f"{pluralize(len(lines), noun)} {effect}:")
    for line in lines:
        echo(f"  {line}")


def _print_limits(keys: Sequence[ExistingKey]) -> None:
    raised: list[str] = []
    lowered: list[str] = []
    inherited: list[str] = []
    for existing in keys:
        key = existing.key
        if existing.target.key.limit is None and key.limit is not None:
            reset = existing.target.key.resolve_limit_reset(key.limit_reset)
            inherited.append(f"{existing.customer}: {format_inherited_limit(key.limit, reset)}")
        if (limit := existing.new_limit) is None:
            continue
        before = "no limit" if key.limit is None else format_limit(key.limit, key.limit_reset)
        after = "no limit" if limit.amount is None else format_limit(limit.amount, limit.reset)
        line = f"{existing.customer}: {before} -> {after}"
        if existing.is_exempt:
            when = (
                "from the next reset"
                if limit.reset
                else "only once you raise it above the spending"
            )
            effect = "can spend without limit" if key.limit is None else "keeps its own limit"
            line += (
                f"; already spent, so the limit applies {when}. Until then, the existing key "
                f"{effect}, and a new key can spend nothing"
            )
        elif existing.spent and limit.amount is not None:
            line += f"; {format_money(existing.spent)} is already spent"
        is_raised = key.limit is not None and (limit.amount is None or limit.amount > key.limit)
        (raised if is_raised else lowered).append(line)
    _print_list("limit", "will be raised", raised)
    _print_list("limit", "will be lowered, or get another period", lowered)
    _print_list("limit", "will be inherited by each new key", inherited)


def _print_expiries(keys: Sequence[ExistingKey]) -> None:
    lines = [
        f"{existing.customer}: {existing.lost_expiry:%Y-%m-%d}"
        for existing in keys
        if existing.lost_expiry
    ]
    _print_list("expiring key", "will be renewed, so the expiry no longer ends access", lines)
    if lines:
        echo('To end access on a date, set the state to "active until YYYY-MM-DD then ended".')


def _print_earlier_spending(keys: Sequence[ExistingKey]) -> None:
    lines = []
    for existing in keys:
        key = existing.key
        if not existing.is_adopted and (key.credits.monthly or key.byok.monthly):
            byok = f", plus {format_money(key.byok.monthly)} BYOK" if key.byok.monthly else ""
            lines.append(f"{existing.customer}: {format_money(key.credits.monthly)}{byok}")
    effect = "will bring earlier spending into this month's invoice report, so deduct what you have billed already"
    _print_list("key", effect, lines)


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
        "a copy of a key outside the store can stop working after the key's first rotation, if the "
        f"copy then stays idle. {when} To prevent that, have your application read the keys from the "
        "store, or use the policy `on-request`. To gain time, raise `min_age` and `every` in the customers' policy, or run "
        "`rotator hold ID --why TEXT` for one customer."
    )
