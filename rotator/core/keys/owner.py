"""Attribution of the account's keys to targets and installations."""

from collections.abc import Callable, Collection, Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.structs import Frozen


class KeyRole(StrEnum):
    """A key's relation to this installation."""

    SERVED = "served"
    """the served key of `target`"""
    OLD = "old"
    """an old key of `target`"""
    LEFT_BEHIND = "left_behind"
    """created or imported by this installation, but no configured target tracks it"""
    OF_ANOTHER = "of_another"
    """created by another rotator installation, which may be serving it"""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class KeyOwner:
    """The target to which a key belongs, and in which role.

    Attributes:
        role: the key's relation to this installation.
        target: the target's name, or None if the key is unknown.
        deleted_at: when rotator deleted the key, or None.
        is_unmanaged: whether no target, here or in another installation, will change the key.
        is_unreadable: whether the target could not be read, so that it may be serving the key.
    """

    role: KeyRole
    target: str | None = None
    deleted_at: datetime | None = None
    is_unmanaged: bool = field(default=False, compare=False)
    is_unreadable: bool = field(default=False, compare=False, kw_only=True)


UNKNOWN_OWNER = KeyOwner(KeyRole.UNKNOWN, is_unmanaged=True)


def classify_key(
    key: IssuedKey,
    installation: str,
    is_configured: Callable[[str], object] = lambda _: True,
    *,
    serving: Collection[str] = (),
    retiring: Collection[str] = (),
    former: Collection[str] = (),
) -> KeyOwner:
    """Return who owns a key. This is the table "Who owns a key" in the glossary.

    The records of this store take precedence over the marker, because a key can be adopted.

    Args:
        is_configured: whether this configuration has the target with a name.
        serving: the targets that serve the key.
        retiring: the targets that will disable and delete the key.
        former: the targets that had the key, and leave it as it is.
    """
    for role, names in ((KeyRole.SERVED, serving), (KeyRole.OLD, retiring)):
        if names and (target := min(filter(is_configured, names), default=None)):
            return KeyOwner(role, target)
    recorded = min((*serving, *retiring, *former), default=None)
    marker = parse_marker(key.name)
    if marker is None:
        if recorded is None:
            return UNKNOWN_OWNER
        return KeyOwner(KeyRole.LEFT_BEHIND, recorded, is_unmanaged=not retiring)
    if marker.installation != installation:
        role = KeyRole.OF_ANOTHER if recorded is None else KeyRole.LEFT_BEHIND
        return KeyOwner(role, recorded or marker.target)
    is_unmanaged = not retiring and not is_configured(marker.target)
    return KeyOwner(KeyRole.LEFT_BEHIND, recorded or marker.target, is_unmanaged=is_unmanaged)


class KeyOwners(Frozen):
    """An index of the owners of the account's keys.

    Attributes:
        known: the owners according to the targets' ledgers and secrets, by key hash.
        unreadable_targets: the targets that could not be read, whose keys are missing from `known`.
        installation: this installation's id, as it appears in the markers of its keys.
        deleted: the former owners of deleted keys, by key hash.
    """

    known: Mapping[str, KeyOwner]
    unreadable_targets: tuple[str, ...]
    installation: str
    deleted: Mapping[str, KeyOwner] = frozendict()

    def find_owner(self, key: IssuedKey) -> KeyOwner:
        """Return a key's owner from the index or, failing that, from the key's marker."""
        owner = self.known.get(key.hash) or classify_key(key, self.installation)
        if owner.role is KeyRole.LEFT_BEHIND and owner.target in self.unreadable_targets:
            return replace(owner, is_unreadable=True)
        return owner


def describe_owner(owner: KeyOwner | None) -> str:
    """Return a key's target with a note on its role, or "unknown"."""
    if owner is None or owner.target is None:
        return "unknown"
    notes = {
        KeyRole.OLD: " (old key)",
        KeyRole.LEFT_BEHIND: " (could not be read)" if owner.is_unreadable else " (left behind)",
        KeyRole.OF_ANOTHER: " (another installation)",
    }
    return owner.target + notes.get(owner.role, "")


def infer_owners_from_marker(
    key: IssuedKey, instance: str | None, targets: Collection[str]
) -> KeyOwners:
    """Return an owner index that names only possible owners, for when the store is unavailable.

    If the marker names this instance, only the marker's target may be serving the key. Otherwise
    any target may be.

    Args:
        instance: the configured instance name, or None if there is no configuration.
        targets: the names of the configured targets, none of which could be read.
    """
    marker = parse_marker(key.name)
    if marker is None or instance is None or not marker.matches_instance(instance):
        return KeyOwners({}, tuple(targets), "")
    return KeyOwners({}, (marker.target,), marker.installation)
