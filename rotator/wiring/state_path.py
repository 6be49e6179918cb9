"""Chooses where a first configuration keeps rotator's own data in Vault."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import chain, count

from rotator.adapters.vault import VaultClient, VaultLedgerStore
from rotator.config.parsers import parse_vault_path
from rotator.core.keys.installation import (
    INSTALLATION_DOCUMENT,
    Installation,
    count_valid_keys_by_installation,
)
from rotator.core.keys.marker import KeyMarker, parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.engine.installation import read_installation
from rotator.errors import RejectedError

DEFAULT_MOUNT = "rotator"
DEFAULT_INSTANCE = "main"

_MAX_PROBED_PREFIXES = 50


@dataclass(frozen=True, slots=True)
class StateLocation:
    """Where rotator keeps its own data.

    Attributes:
        prefix: the setting `vault.state`.
        instance: the setting `instance`.
        installation: what is there already, or None.
        other_prefixes: prefixes of other installations in this Vault.
        writable: whether there is an engine for it in which our token may write.
    """

    prefix: str
    instance: str
    installation: Installation | None = None
    other_prefixes: tuple[str, ...] = ()
    writable: bool = True


def find_existing_state(
    vault: VaultClient, mounts: Collection[str], seen: Iterable[str], keys: Collection[IssuedKey]
) -> StateLocation | None:
    """Return the installation that this Vault has; of several, the one with most keys.

    Args:
        vault: with a token that may read it.
        mounts: of the KV engines of version 2.
        seen: prefixes under which a search saw a document of that name.
        keys: the account's. Their names say what the installations are called.

    Raises:
        ServiceError: Vault does not answer.
    """
    markers = [marker for key in keys if (marker := parse_marker(key.name)) is not None]
    names = dict.fromkeys(marker.instance for marker in markers)
    usual = (f"{DEFAULT_MOUNT}/{name}" for name in names if DEFAULT_MOUNT in mounts)
    asked = chain((f"{mount}/{DEFAULT_MOUNT}" for mount in mounts), usual)
    found: dict[str, Installation] = {}
    for prefix in dict.fromkeys((*seen, *list(asked)[:_MAX_PROBED_PREFIXES])):
        with suppress(RejectedError):
            there = read_installation(VaultLedgerStore(vault, prefix))
            if there is not None:
                found[prefix] = there
    if not found:
        return None
    uses = Counter(marker.installation for marker in markers)
    prefix = max(found, key=lambda each: uses[found[each].id])
    others = tuple(each for each in found if each != prefix)
    return StateLocation(
        prefix, _resolve_instance_name(found[prefix], markers), found[prefix], others
    )


def find_writable_mounts(vault: VaultClient, mounts: Collection[str]) -> tuple[str, ...]:
    """Return the engines in which our token may keep a new installation, the best first.

    Raises:
        ServiceError: Vault does not answer.
    """
    usable = sorted(filter(_is_valid_mount, mounts), key=lambda each: (each != DEFAULT_MOUNT, each))
    documents = {
        each: f"{each}/data/{_state_folder_name(each, DEFAULT_INSTANCE)}/{INSTALLATION_DOCUMENT}"
        for each in usable
    }
    rights = vault.capabilities(documents.values()) if documents else {}
    return tuple(
        mount
        for mount, document in documents.items()
        if rights is None or rights[document] >= {"create", "update"} or "root" in rights[document]
    )


def choose_new_state(
    mounts: Collection[str], secrets: Collection[str], keys: Collection[IssuedKey], now: datetime
) -> StateLocation:
    """Return a place for a new installation, outside of the targets' secrets.

    Args:
        mounts: engines in which our token may write, the best first.
        secrets: the targets'.
        keys: the account's. Their names say which instances there are.
        now: for which of them still work.
    """
    instance = next(
        name
        for name in _numbered_candidates(DEFAULT_INSTANCE)
        if not count_valid_keys_by_installation(keys, name, now)
    )
    for mount in mounts:
        for prefix in _numbered_candidates(f"{mount}/{_state_folder_name(mount, instance)}"):
            if not any(f"{each}/".startswith(f"{prefix}/") for each in secrets):
                return StateLocation(prefix, instance)
    return StateLocation(f"{DEFAULT_MOUNT}/{instance}", instance, writable=False)


def _state_folder_name(mount: str, instance: str) -> str:
    """Return what our data is called in an engine: one of rotator's own is for several instances."""
    return instance if mount == DEFAULT_MOUNT else DEFAULT_MOUNT


def _numbered_candidates(name: str) -> Iterable[str]:
    return chain([name], (f"{name}-{number}" for number in count(2)))


def _is_valid_mount(mount: str) -> bool:
    try:
        return parse_vault_path(f"{mount}/x") == f"{mount}/x"
    except ValueError:
        return False


def _resolve_instance_name(installation: Installation, markers: Iterable[KeyMarker]) -> str:
    """Return what an installation is called. One of the first releases says so only in its keys."""
    ours = (each.instance for each in markers if each.installation == installation.id)
    return installation.instance or next(ours, DEFAULT_INSTANCE)
