"""Reads the ledgers of targets that were removed or renamed, or that another configuration has."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from rotator.core.ledger.model import Ledger
from rotator.core.rules.deadline import may_have_key_past_deadline
from rotator.core.target import Target, parse_customer_ref
from rotator.engine.context import Context, log
from rotator.engine.fleet.key_index import build_unconfigured_target
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.observation.ledgers import match_ledger_names, read_ledger
from rotator.errors import ServiceError

_MAX_REMOVED_CUSTOMERS = 200
"""`status` reads no more ledgers of a removed group, which can be large. A run reads them all."""


def find_removed_targets_past_deadline(
    context: Context, account: AccountListing
) -> tuple[Target, ...]:
    """Return the unconfigured targets whose ledger has an enabled old key past its deadline.

    The targets are found by the markers in their keys' names. Imported keys have no marker, so the
    ledgers are listed too if the account has such a key. A customer is read only if several of the
    customer's keys are enabled.
    """
    candidates = dict.fromkeys(account.keys_by_target)
    marked = {key for keys in account.keys_by_target.values() for key in keys}
    if any(not key.disabled and key.hash not in marked for key in account.keys.values()):
        with suppress(ServiceError):  # an older policy may not allow the listing
            candidates |= dict.fromkeys(match_ledger_names(context.ledgers, "*"))
    names = context.fleet.index.unconfigured_names(candidates)
    customers = [
        name
        for name in names
        if parse_customer_ref(name) is not None
        if sum(not account.keys[key].disabled for key in account.keys_by_target[name]) > 1
    ]
    standalone = [name for name in names if parse_customer_ref(name) is None]
    return tuple(
        build_unconfigured_target(name, ledger)
        for name in (*standalone, *customers[:_MAX_REMOVED_CUSTOMERS])
        if (ledger := _read_ledger(context, name)) is not None
        if may_have_key_past_deadline(ledger, context.clock.now())
    )


def read_unconfigured_targets(context: Context, pattern: str) -> Iterator[Target]:
    """Index and yield the targets that match a glob pattern, and have a ledger but no `[[target]]`.

    Customers and unreadable ledgers are left out.

    Raises:
        ServiceError: the ledgers could not be listed.
    """
    names = match_ledger_names(context.ledgers, pattern)
    for name in context.fleet.index.unconfigured_names(names):
        if (ledger := _read_ledger(context, name)) is not None:
            yield build_unconfigured_target(name, ledger)


def _read_ledger(context: Context, name: str) -> Ledger | None:
    """Read, index and return a ledger. None if it is missing, unusable or cannot be read."""
    try:
        ledger = read_ledger(context.ledgers, name)
    except (
        ServiceError
    ) as error:  # we may have no permission to read another configuration's target
        log.debug("target %s: %s", name, error)
        return None
    context.fleet.index.update_from_ledger(name, ledger)
    return ledger
