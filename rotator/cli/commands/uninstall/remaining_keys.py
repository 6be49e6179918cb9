"""The old keys that `uninstall` leaves at OpenRouter, listed so that an operator can delete them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property

from rotator.cli.output import say, warn
from rotator.core.ledger.model import Ledger, Removal, RetiringKey
from rotator.errors import ServiceError
from rotator.ports import KeyIssuer
from rotator.services.account_keys import list_account_keys

OldKey = tuple[str, RetiringKey]
"""A target's name and one of its retiring keys."""


def old_keys(ledgers: Mapping[str, Ledger]) -> list[OldKey]:
    """Return the retiring keys, except those that another target serves and still needs."""
    served = {ledger.served.hash for ledger in ledgers.values() if ledger.served is not None}
    return [
        (target, key)
        for target, ledger in sorted(ledgers.items())
        for key in ledger.retiring
        if key.hash not in served
    ]


class KeyPrinter:
    """Prints each key with its hash, which the API takes, and its name, which the console shows."""

    def __init__(self, issuer: KeyIssuer) -> None:
        self._issuer = issuer

    @cached_property
    def _names(self) -> dict[str, str]:
        try:
            return {key.hash: key.name for key, _ in list_account_keys(self._issuer, warn)}
        except ServiceError as error:  # the management key may already be deleted
            warn(f"failed to look up the names of old keys, so only hashes are listed: {error}")
            return {}

    def print(self, heading: str, keys: Sequence[OldKey]) -> None:
        if keys:
            say(f"{heading} (target, hash, state, name):")
        for target, key in keys:
            disabled = key.disabled_at is not None and not key.enabled_by_hand
            cells = [target, key.hash, "disabled" if disabled else "enabled"]
            cells.append(self._names.get(key.hash, "-"))
            secrets = [key.secret] * (key.removal is Removal.NEVER) + [*key.elsewhere]
            if secrets:
                cells.append(f"(may still be served in {', '.join(map(str, secrets))})")
            say("    " + "  ".join(cells), fold=False)
