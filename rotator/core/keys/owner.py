"""Whose a key of the account is."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey


class Role(StrEnum):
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
class Owner:
    """Whose key it is.

    Attributes:
        role: what it is to rotator.
        target: the target's name; None if the key is unknown.
        deleted_at: when rotator deleted it, or None.
    """

    role: Role
    target: str | None = None
    deleted_at: datetime | None = None


NOBODY = Owner(Role.UNKNOWN)


@dataclass(frozen=True, slots=True)
class Owners:
    """Which targets the keys of an account belong to.

    Attributes:
        known: by hash, the owners that the targets' ledgers and secrets name.
        unread: the targets that could not be read: their keys look unknown.
        installation: names this installation in the keys that it made.
        deleted: by hash, whose the keys were that the account has no more.
    """

    known: Mapping[str, Owner]
    unread: tuple[str, ...]
    installation: str
    deleted: Mapping[str, Owner] = field(default_factory=dict)

    def of(self, key: IssuedKey) -> Owner:
        """Return whose key it is."""
        if key.hash in self.known:
            return self.known[key.hash]
        marker = parse_marker(key.name)
        if marker is None:
            return NOBODY
        ours = marker.installation == self.installation
        return Owner(Role.LEFT_BEHIND if ours else Role.OF_ANOTHER, marker.target)


def owners_by_name(key: IssuedKey, instance: str | None, targets: Collection[str]) -> Owners:
    """Return what a key's name alone says of its owner, if Vault cannot be asked.

    Args:
        instance: the configuration's, or None without one.
        targets: the names of its targets, none of which could be read.
    """
    marker = parse_marker(key.name)
    if marker is None or instance is None or not marker.is_of(instance):
        return Owners({}, tuple(targets), "")
    return Owners({}, (marker.target,), marker.installation)
