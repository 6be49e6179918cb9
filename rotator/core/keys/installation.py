"""The installation: whose keys these are, and whose ledgers.

Every key has the installation's id in its name, and Vault keeps that id beside the ledgers. So a
Vault that was copied or restored still says who it is, although another one may go on as the same.
What only a person can know is asked (`OperatorActionRequiredError`) before a key is made.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.errors import OperatorActionRequiredError

INSTALLATION_DOCUMENT = "installation"
"""The document's name under the state prefix."""


@dataclass(frozen=True, slots=True)
class Installation:
    """What Vault says of the installation.

    Attributes:
        id: 16 hex digits, drawn once.
        instance: the configuration's `instance`; None if an earlier release made the installation.
        copied_from: the id of the installation of which this is a copy, or None.
        adopted_until: keys with this id that were made before are ours, whatever the ledgers know,
            because a person said so. None if nobody was asked.
    """

    id: str
    instance: str | None = None
    copied_from: str | None = None
    adopted_until: datetime | None = None


@dataclass(frozen=True, slots=True)
class InstallationConfig:
    """What the configuration says of the installation.

    Attributes:
        instance: its name.
        copy_of: the name of the installation whose Vault was copied, or None.
        state_path: where rotator's own documents are in Vault.
        workspaces: those that the configuration names.
    """

    instance: str
    copy_of: str | None
    state_path: str
    workspaces: frozenset[str]


def derive_copy_id(original: str, instance: str) -> str:
    """Return the id that a copy of an installation gets.

    By it the original recognises the copy's keys, and knows that the copy needs its older ones no more.
    """
    return hashlib.sha256(f"{original}/{instance}".encode()).hexdigest()[:16]


def reconcile_installation(
    found: Installation, wanted: InstallationConfig, vault_now: datetime
) -> Installation:
    """Return the installation as it should be, if it is the one that the configuration means.

    Raises:
        Undecided: it is called otherwise, and only a person knows why.
    """
    if found.instance == wanted.instance:
        return found
    if wanted.copy_of is not None and found.instance in (wanted.copy_of, None):
        own = derive_copy_id(found.id, wanted.instance)
        return Installation(own, wanted.instance, found.id, vault_now)
    if found.instance is None:
        return replace(found, instance=wanted.instance)
    raise OperatorActionRequiredError(
        f'{wanted.state_path} in Vault belongs to the instance "{found.instance}", but the configuration says '
        f'"{wanted.instance}". If this Vault is a copy, such as for staging, add '
        f'`copy_of = "{found.instance}"` to the table [vault]. If you only renamed the instance, type '
        "`rotator adopt --all`"
    )


def count_valid_keys_by_installation(
    keys: Iterable[IssuedKey], instance: str, now: datetime
) -> Mapping[str, int]:
    """Return how many working keys each installation has that is called so, by its id."""
    markers = (parse_marker(key.name) for key in keys if find_invalid_reason(key, now) is None)
    return Counter(
        each.installation for each in markers if each and each.matches_instance(instance)
    )


def create_installation(
    wanted: InstallationConfig, keys: Iterable[IssuedKey], now: datetime, drawn: str
) -> Installation:
    """Return a new installation with the id that was drawn, if no other is called so.

    Raises:
        Undecided: there are working keys of its name, and only a person knows why.
    """
    if count := sum(count_valid_keys_by_installation(keys, wanted.instance, now).values()):
        raise OperatorActionRequiredError(
            f"Vault has nothing at {wanted.state_path}, but the account has {count} working "
            f'key{"s" if count > 1 else ""} of the instance "{wanted.instance}". If what was there is '
            "lost or moved, type `rotator adopt --all`. If this is another installation, give it an "
            "`instance` of its own"
        )
    return Installation(drawn, wanted.instance)


def recover_installation_from_keys(
    wanted: InstallationConfig, keys: Iterable[IssuedKey], now: datetime, drawn: str
) -> Installation:
    """Return the installation whose document is lost: its working keys say its id, else it is the drawn one.

    That of a copy follows from its original's, so both are known again.

    Raises:
        Undecided: several installations are called so.
    """
    keys = tuple(keys)
    originals = (
        count_valid_keys_by_installation(keys, wanted.copy_of, now)
        if wanted.copy_of is not None
        else {}
    )
    ids = [*count_valid_keys_by_installation(keys, wanted.instance, now)]
    ids = ids or [derive_copy_id(each, wanted.instance) for each in originals]
    if len(ids) > 1:
        raise OperatorActionRequiredError(
            f'{len(ids)} installations have keys of the instance "{wanted.instance}", and rotator cannot '
            "tell which of them this one was: give it an `instance` of its own. `rotator keys` shows "
            "what is left of the others"
        )
    found = next(iter(ids), drawn)
    others = {marker.installation for each in keys if (marker := parse_marker(each.name))}
    copied = (each for each in others if derive_copy_id(each, wanted.instance) == found)
    return Installation(found, wanted.instance, next(copied, None))


def adopt_installation(
    found: Installation | None,
    wanted: InstallationConfig,
    keys: Iterable[IssuedKey],
    vault_now: datetime,
    drawn: str,
) -> Installation:
    """Return the installation that owns all keys of its name, because a person says so.

    Args:
        found: what Vault says of it, or None if that is lost. Then the keys say its id.
        wanted: what the configuration says.
        keys: of the account.
        vault_now: Vault's time.
        drawn: the id if it has no keys.

    Raises:
        Undecided: several installations are called so.
    """
    keys = tuple(keys)
    found = found or recover_installation_from_keys(wanted, keys, vault_now, drawn)
    markers = ((parse_marker(each.name), each.created_at) for each in keys)
    ours = (at for marker, at in markers if marker and at and marker.installation == found.id)
    # OpenRouter's clock may be ahead.
    return replace(found, instance=wanted.instance, adopted_until=max(vault_now, *ours, vault_now))
