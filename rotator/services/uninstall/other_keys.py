"""Lists the keys that an uninstall leaves besides the old keys: served keys and untracked keys."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from rotator.core.keys.marker import KeyMarker, parse_marker
from rotator.core.ledger.model import Ledger
from rotator.errors import RotatorError
from rotator.ports import KeyIssuer
from rotator.services.account_keys import fetch_keys_by_hash
from rotator.services.connection import Caller


@dataclass(frozen=True, slots=True)
class RemainingKey:
    """A key that stays at OpenRouter.

    Attributes:
        is_served: whether a ledger has the key as served. Otherwise no ledger has it.
        name: the key's name, which OpenRouter's console shows, or None if it is unknown.
    """

    target: str
    hash: str
    is_served: bool
    name: str | None


def list_other_keys(
    ledgers: Mapping[str, Ledger],
    is_own: Callable[[KeyMarker], bool],
    issuer: KeyIssuer,
    caller: Caller,
) -> tuple[RemainingKey, ...]:
    """Return the served keys, and the installation's keys that no ledger has.

    A restore, a lost ledger or an interrupted rotation leaves keys of the second kind. If the
    account cannot be listed, this warns and returns only the served keys.
    """
    try:
        keys = fetch_keys_by_hash(issuer, caller.warn)
    except RotatorError as error:  # the management key may already be deleted
        caller.warn(f"failed to list the account's keys, so some may remain unnamed: {error}")
        keys = {}
    remaining = [
        RemainingKey(
            target, served.hash, True, key.name if (key := keys.get(served.hash)) else None
        )
        for target, ledger in ledgers.items()
        if (served := ledger.served) is not None
    ]
    tracked = {entry.hash for ledger in ledgers.values() for entry in ledger.list_tracked_keys()}
    remaining += [
        RemainingKey(marker.target, listed.hash, False, listed.name)
        for listed in keys.values()
        if listed.hash not in tracked and (marker := parse_marker(listed.name)) and is_own(marker)
    ]
    return tuple(sorted(remaining, key=lambda entry: (entry.target, entry.hash)))
