"""Lists the keys that an uninstall leaves, so that an operator can manage them without rotator."""

from collections.abc import Callable, Mapping

from rotator.core.keys.marker import KeyMarker, parse_marker
from rotator.core.ledger.model import Ledger, RemovalMode, RetiringKey
from rotator.core.target import SecretRef
from rotator.errors import RotatorError, ServiceError
from rotator.ports import KeyIssuer
from rotator.services.common.account_keys import fetch_keys_by_hash, list_account_keys
from rotator.services.common.connection import Caller
from rotator.structs import Frozen


class OldKeyEntry(Frozen):
    """A retiring key of a target.

    Attributes:
        name: the key's name, which OpenRouter's console shows, or None if it is unknown.
    """

    target: str
    key: RetiringKey
    name: str | None

    @property
    def is_disabled(self) -> bool:
        """Whether the ledger records the key as disabled, and not as manually enabled again."""
        return self.key.disabled_at is not None and not self.key.enabled_by_hand

    @property
    def possibly_served_in(self) -> tuple[SecretRef, ...]:
        """The secrets outside the configuration that may still contain the key."""
        former_secret = (self.key.secret,) if self.key.removal is RemovalMode.NEVER else ()
        return (*former_secret, *self.key.elsewhere)


def list_old_keys(
    ledgers: Mapping[str, Ledger], issuer: KeyIssuer, caller: Caller
) -> tuple[OldKeyEntry, ...]:
    """Return the retiring keys, except deleted ones, and those that another target serves.

    Looks up the keys' names at OpenRouter. If that fails, warns and leaves the names None.
    """
    served = {ledger.served.hash for ledger in ledgers.values() if ledger.served is not None}
    retiring = [
        (target, key)
        for target, ledger in sorted(ledgers.items())
        for key in ledger.retiring
        if key.hash not in served
    ]
    names = _fetch_key_names(issuer, caller) if retiring else {}
    # To the management key of another account, every key would look deleted.
    is_own_account = not served.isdisjoint(names)
    return tuple(
        OldKeyEntry(target, key, names.get(key.hash))
        for target, key in retiring
        if key.hash in names or not (is_own_account and _is_deleted(issuer, key.hash))
    )


def _is_deleted(issuer: KeyIssuer, key_hash: str) -> bool:
    try:
        return issuer.get(key_hash) is None
    except ServiceError:
        return False


def _fetch_key_names(issuer: KeyIssuer, caller: Caller) -> dict[str, str]:
    """Return the names of the account's keys by hash. After a failure, warn and return no names."""
    try:
        return {key.hash: key.name for key, _ in list_account_keys(issuer, caller.warn)}
    except ServiceError as error:  # the management key may already be deleted
        caller.warn(f"failed to look up the names of old keys, so only hashes are listed: {error}")
        return {}


class RemainingKey(Frozen):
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
