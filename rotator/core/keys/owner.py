"""Whose a key of the account is."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey


class KeyRole(StrEnum):
    """What a key is to rotator."""

    SERVED = "served"
    """the key of `target`"""
    OLD = "old"
    """an earlier key of `target`"""
    LEFT_BEHIND = "left_behind"
    """made by rotator, but no target knows it any more"""
    OF_ANOTHER = "of_another"
    """made by another installation of rotator, which may serve it"""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class KeyOwner:
    """Whose key it is.

    Attributes:
        role: what it is to rotator.
        target: the target's name; None if the key is unknown.
        deleted_at: when rotator deleted it, or None.
    """

    role: KeyRole
    target: str | None = None
    deleted_at: datetime | None = None


UNKNOWN_OWNER = KeyOwner(KeyRole.UNKNOWN)


@dataclass(frozen=True, slots=True)
class KeyOwners:
    """Which targets the keys of an account belong to.

    Attributes:
        known: by hash, the owners that the targets' ledgers and secrets name.
        unreadable_targets: the targets that could not be read: their keys look unknown.
        installation: names this installation in the keys that it made.
        deleted: by hash, whose the keys were that the account has no more.
    """

    known: Mapping[str, KeyOwner]
    unreadable_targets: tuple[str, ...]
    installation: str
    deleted: Mapping[str, KeyOwner] = field(default_factory=dict)

    def find_owner(self, key: IssuedKey) -> KeyOwner:
        """Return whose key it is."""
        if key.hash in self.known:
            return self.known[key.hash]
        marker = parse_marker(key.name)
        if marker is None:
            return UNKNOWN_OWNER
        ours = marker.installation == self.installation
        return KeyOwner(KeyRole.LEFT_BEHIND if ours else KeyRole.OF_ANOTHER, marker.target)


def infer_owners_from_marker(
    key: IssuedKey, instance: str | None, targets: Collection[str]
) -> KeyOwners:
    """Return what a key's name alone says of its owner, if Vault cannot be asked.

    Args:
        instance: the configuration's, or None without one.
        targets: the names of its targets, none of which could be read.
    """
    marker = parse_marker(key.name)
    if marker is None or instance is None or not marker.matches_instance(instance):
        return KeyOwners({}, tuple(targets), "")
    return KeyOwners({}, (marker.target,), marker.installation)
