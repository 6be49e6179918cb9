"""What rotator needs to be allowed in Vault. `check` and `vault-policy` both use this."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from rotator.adapters.vault import MountedPath
from rotator.config import Config
from rotator.core.customers.group import CUSTOMER_PLACEHOLDER, Group
from rotator.core.keys.installation import INSTALLATION_DOCUMENT as INSTALLATION
from rotator.engine.context import ledger_document_name
from rotator.engine.customers.store import roster_document_name
from rotator.engine.storage.usage_reports import CURRENT_REPORT_NAME
from rotator.engine.storage.usage_reports import spend_document_name as spending_document
from rotator.engine.storage.write_quota import WRITE_COUNT_DOCUMENT as WRITES

READ_CAPABILITIES = ("read",)
WRITE_CAPABILITIES = ("create", "read", "update")

OWN_TOKEN_CAPABILITIES = (
    ("auth/token/lookup-self", READ_CAPABILITIES),
    ("auth/token/renew-self", ("update",)),
    ("auth/token/revoke-self", ("update",)),
    ("sys/capabilities-self", ("update",)),
)
"""For the token itself: how long it lives, renewing it, giving it back, and (for `check`) its rights.

Vault's ``default`` policy allows these too, but not every token has it.
"""


OWN_TOKEN_PURPOSE = ("own token",)
DATA_FOLDER_PURPOSE = ('is "data/" in a path a folder, or copied from Vault\'s API',)
"""The purposes of rights without which rotator works, too."""


@dataclass(frozen=True, slots=True)
class VaultPolicyRule:
    """What a policy must allow on one path.

    Attributes:
        path: as in a policy, such as ``secret/data/apps/billing``.
        capabilities: the least that all commands together need, in alphabetical order.
        purposes: what it is for, such as ``target billing-api``.
        needed_for_read_only: `status`, `plan` and `spend` need to read it.
    """

    path: str
    capabilities: tuple[str, ...]
    purposes: tuple[str, ...]
    needed_for_read_only: bool = True


def required_rules(
    config: Config, locate: Callable[[str], MountedPath], *, read_only: bool = False
) -> tuple[VaultPolicyRule, ...]:
    """Return what all commands together need, each path once.

    Args:
        locate: tells where the mount of a path ends.
        read_only: only what `status`, `plan` and `spend` need.
    """
    found: dict[str, VaultPolicyRule] = {}
    for right in _iter_rules(config, locate):
        if not read_only:
            found[right.path] = _merge_rules(found.get(right.path), right)
        elif right.needed_for_read_only:
            found[right.path] = _merge_rules(
                found.get(right.path), replace(right, capabilities=READ_CAPABILITIES)
            )
    for path in tuple(found):
        mount, copied, _ = path.partition("/data/data/")
        if copied:
            folder = f"{mount}/metadata/data/"
            found[folder] = VaultPolicyRule(folder, ("list",), DATA_FOLDER_PURPOSE)
    return tuple(found.values())


def uninstall_rules(
    config: Config, locate: Callable[[str], MountedPath]
) -> tuple[VaultPolicyRule, ...]:
    """Return what `uninstall` needs: also ledgers of targets that have left the configuration."""
    own, purposes = locate(f"{config.vault.state}/*"), ("uninstall",)
    return (
        *required_rules(config, locate),
        VaultPolicyRule(own.data, WRITE_CAPABILITIES, purposes),
        VaultPolicyRule(own.metadata, ("delete", "list"), purposes),
        VaultPolicyRule(f"{own.mount}/metadata/", ("list",), purposes),
    )


def sign_up_rules(
    group: Group, locate: Callable[[str], MountedPath]
) -> tuple[VaultPolicyRule, ...]:
    """Return what a service needs to add customers.

    It cannot read who they are. But Vault has no right that only adds fields.
    """
    waits = locate(group.secret.replace(CUSTOMER_PLACEHOLDER, "+")).metadata
    return (
        *(
            VaultPolicyRule(
                locate(path).data, ("patch",), ("add customers, and change the settings of each",)
            )
            for path in group.members
        ),
        *(
            VaultPolicyRule(
                locate(path).metadata,
                READ_CAPABILITIES,
                ("see its version, if Vault requires check-and-set",),
            )
            for path in group.members
        ),
        VaultPolicyRule(waits, READ_CAPABILITIES, ("see when a key is there; not the key",)),
    )


def spending_reader_rule(config: Config, locate: Callable[[str], MountedPath]) -> VaultPolicyRule:
    """Return what a service needs to show customers what they spent.

    A long list of customers is in several documents, whose names begin alike.
    """
    place = locate(f"{config.vault.state}/{spending_document(CURRENT_REPORT_NAME)}").data
    return VaultPolicyRule(
        f"{place}*", READ_CAPABILITIES, ("read what every target and customer spent",)
    )


def peer_ledger_rules(
    config: Config, locate: Callable[[str], MountedPath]
) -> tuple[VaultPolicyRule, ...]:
    """Return what it takes to know the keys of targets that only another configuration names.

    It matters only if that has the same state.
    """
    ledgers, purposes = (
        locate(f"{config.vault.state}/{ledger_document_name('*')}"),
        ("other ledgers",),
    )
    return VaultPolicyRule(ledgers.metadata, ("list",), purposes), VaultPolicyRule(
        ledgers.data, READ_CAPABILITIES, purposes
    )


def _merge_rules(known: VaultPolicyRule | None, right: VaultPolicyRule) -> VaultPolicyRule:
    if known is None:
        return right
    return VaultPolicyRule(
        right.path,
        tuple(sorted({*known.capabilities, *right.capabilities})),
        tuple(dict.fromkeys((*known.purposes, *right.purposes))),
        known.needed_for_read_only or right.needed_for_read_only,
    )


def _iter_rules(config: Config, locate: Callable[[str], MountedPath]) -> Iterator[VaultPolicyRule]:
    state = config.vault.state
    for target in config.targets:
        secret, purpose = locate(target.secret.path), (f"target {target.name}",)
        yield VaultPolicyRule(secret.data, WRITE_CAPABILITIES, purpose, needed_for_read_only=False)
        yield VaultPolicyRule(secret.metadata, READ_CAPABILITIES, purpose)
        yield VaultPolicyRule(
            locate(f"{state}/{ledger_document_name(target.name)}").data, WRITE_CAPABILITIES, purpose
        )
    for group in config.groups:
        purpose = (f"group {group.name}",)
        # In a policy, + matches one whole part of a path: any member, also a future one.
        secret = locate(group.secret.replace(CUSTOMER_PLACEHOLDER, "+"))
        yield VaultPolicyRule(secret.data, WRITE_CAPABILITIES, purpose, needed_for_read_only=False)
        yield VaultPolicyRule(secret.metadata, READ_CAPABILITIES, purpose)
        ledger = ledger_document_name(f"{group.name}/+")
        yield VaultPolicyRule(locate(f"{state}/{ledger}").data, WRITE_CAPABILITIES, purpose)
        for path in group.members:
            yield VaultPolicyRule(locate(path).data, WRITE_CAPABILITIES, purpose)
            yield VaultPolicyRule(locate(path).metadata, READ_CAPABILITIES, purpose)
            yield VaultPolicyRule(
                locate(f"{state}/{roster_document_name(group, path)}").data,
                WRITE_CAPABILITIES,
                purpose,
            )
    yield VaultPolicyRule(locate(f"{state}/{INSTALLATION}").data, WRITE_CAPABILITIES, ("state",))
    yield VaultPolicyRule(locate(f"{state}/{WRITES}").data, WRITE_CAPABILITIES, ("state",))
    yield VaultPolicyRule(
        locate(f"{state}/{spending_document('+')}").data, WRITE_CAPABILITIES, ("spending",)
    )
    kept = config.openrouter.management_key.vault
    if kept is not None:
        yield VaultPolicyRule(locate(kept.path).data, READ_CAPABILITIES, ("management key",))
    for path, capabilities in OWN_TOKEN_CAPABILITIES:
        yield VaultPolicyRule(path, capabilities, OWN_TOKEN_PURPOSE, needed_for_read_only=False)
    auth = config.vault.auth
    if auth.method == "approle" and not auth.wrapped:
        # Whoever looks a secret id up must have it.
        path = f"auth/{auth.mount}/role/+/secret-id/lookup"
        yield VaultPolicyRule(path, ("update",), OWN_TOKEN_PURPOSE, needed_for_read_only=False)
