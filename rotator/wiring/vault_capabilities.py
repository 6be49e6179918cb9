"""What rotator needs to be allowed in Vault. `check` and `vault-policy` both use this."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from rotator.adapters.vault import MountedPath
from rotator.config import Config
from rotator.core.customers.group import MEMBER, Group
from rotator.core.keys.installation import DOCUMENT as INSTALLATION
from rotator.engine.context import ledger_name
from rotator.engine.customers.store import document_name
from rotator.engine.storage.quota import DOCUMENT as WRITES
from rotator.engine.storage.usage_reports import SO_FAR
from rotator.engine.storage.usage_reports import document_name as spending_document

READ = ("read",)
WRITE = ("create", "read", "update")

OWN_TOKEN = (
    ("auth/token/lookup-self", READ),
    ("auth/token/renew-self", ("update",)),
    ("auth/token/revoke-self", ("update",)),
    ("sys/capabilities-self", ("update",)),
)
"""For the token itself: how long it lives, renewing it, giving it back, and (for `check`) its rights.

Vault's ``default`` policy allows these too, but not every token has it.
"""


OWN_LOGIN = ("own token",)
FOLDER_DATA = ('is "data/" in a path a folder, or copied from Vault\'s API',)
"""The purposes of rights without which rotator works, too."""


@dataclass(frozen=True, slots=True)
class Right:
    """What a policy must allow on one path.

    Attributes:
        path: as in a policy, such as ``secret/data/apps/billing``.
        capabilities: the least that all commands together need, in alphabetical order.
        purposes: what it is for, such as ``target billing-api``.
        looking: `status`, `plan` and `spend` need to read it.
    """

    path: str
    capabilities: tuple[str, ...]
    purposes: tuple[str, ...]
    looking: bool = True


def needed(
    config: Config, locate: Callable[[str], MountedPath], *, read_only: bool = False
) -> tuple[Right, ...]:
    """Return what all commands together need, each path once.

    Args:
        locate: tells where the mount of a path ends.
        read_only: only what `status`, `plan` and `spend` need.
    """
    found: dict[str, Right] = {}
    for right in _each(config, locate):
        if not read_only:
            found[right.path] = _both(found.get(right.path), right)
        elif right.looking:
            found[right.path] = _both(found.get(right.path), replace(right, capabilities=READ))
    for path in tuple(found):
        mount, copied, _ = path.partition("/data/data/")
        if copied:
            folder = f"{mount}/metadata/data/"
            found[folder] = Right(folder, ("list",), FOLDER_DATA)
    return tuple(found.values())


def needed_to_uninstall(config: Config, locate: Callable[[str], MountedPath]) -> tuple[Right, ...]:
    """Return what `uninstall` needs: also ledgers of targets that have left the configuration."""
    own, purposes = locate(f"{config.vault.state}/*"), ("uninstall",)
    return (
        *needed(config, locate),
        Right(own.data, WRITE, purposes),
        Right(own.metadata, ("delete", "list"), purposes),
        Right(f"{own.mount}/metadata/", ("list",), purposes),
    )


def needed_to_sign_up(group: Group, locate: Callable[[str], MountedPath]) -> tuple[Right, ...]:
    """Return what a service needs to add customers.

    It cannot read who they are. But Vault has no right that only adds fields.
    """
    waits = locate(group.secret.replace(MEMBER, "+")).metadata
    return (
        *(
            Right(
                locate(path).data, ("patch",), ("add customers, and change the settings of each",)
            )
            for path in group.members
        ),
        *(
            Right(
                locate(path).metadata, READ, ("see its version, if Vault requires check-and-set",)
            )
            for path in group.members
        ),
        Right(waits, READ, ("see when a key is there; not the key",)),
    )


def needed_to_show_spending(config: Config, locate: Callable[[str], MountedPath]) -> Right:
    """Return what a service needs to show customers what they spent.

    A long list of customers is in several documents, whose names begin alike.
    """
    place = locate(f"{config.vault.state}/{spending_document(SO_FAR)}").data
    return Right(f"{place}*", READ, ("read what every target and customer spent",))


def needed_beside_others(config: Config, locate: Callable[[str], MountedPath]) -> tuple[Right, ...]:
    """Return what it takes to know the keys of targets that only another configuration names.

    It matters only if that has the same state.
    """
    ledgers, purposes = locate(f"{config.vault.state}/{ledger_name('*')}"), ("other ledgers",)
    return Right(ledgers.metadata, ("list",), purposes), Right(ledgers.data, READ, purposes)


def _both(known: Right | None, right: Right) -> Right:
    if known is None:
        return right
    return Right(
        right.path,
        tuple(sorted({*known.capabilities, *right.capabilities})),
        tuple(dict.fromkeys((*known.purposes, *right.purposes))),
        known.looking or right.looking,
    )


def _each(config: Config, locate: Callable[[str], MountedPath]) -> Iterator[Right]:
    state = config.vault.state
    for target in config.targets:
        secret, purpose = locate(target.secret.path), (f"target {target.name}",)
        yield Right(secret.data, WRITE, purpose, looking=False)
        yield Right(secret.metadata, READ, purpose)
        yield Right(locate(f"{state}/{ledger_name(target.name)}").data, WRITE, purpose)
    for group in config.groups:
        purpose = (f"group {group.name}",)
        # In a policy, + matches one whole part of a path: any member, also a future one.
        secret = locate(group.secret.replace(MEMBER, "+"))
        yield Right(secret.data, WRITE, purpose, looking=False)
        yield Right(secret.metadata, READ, purpose)
        ledger = ledger_name(f"{group.name}/+")
        yield Right(locate(f"{state}/{ledger}").data, WRITE, purpose)
        for path in group.members:
            yield Right(locate(path).data, WRITE, purpose)
            yield Right(locate(path).metadata, READ, purpose)
            yield Right(locate(f"{state}/{document_name(group, path)}").data, WRITE, purpose)
    yield Right(locate(f"{state}/{INSTALLATION}").data, WRITE, ("state",))
    yield Right(locate(f"{state}/{WRITES}").data, WRITE, ("state",))
    yield Right(locate(f"{state}/{spending_document('+')}").data, WRITE, ("spending",))
    kept = config.openrouter.management_key.vault
    if kept is not None:
        yield Right(locate(kept.path).data, READ, ("management key",))
    for path, capabilities in OWN_TOKEN:
        yield Right(path, capabilities, OWN_LOGIN, looking=False)
    auth = config.vault.auth
    if auth.method == "approle" and not auth.wrapped:
        # Whoever looks a secret id up must have it.
        path = f"auth/{auth.mount}/role/+/secret-id/lookup"
        yield Right(path, ("update",), OWN_LOGIN, looking=False)
