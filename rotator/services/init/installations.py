"""Decides whether `init` configures an existing installation in Vault, or a separate one.

Vault has an installation's state only after its first run. Until then, only its configuration
shows that it exists.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from copy import replace

from rotator.adapters.vault import VaultClient, VaultLedgerStore
from rotator.config import Config
from rotator.core.customers.group import CUSTOMER_PLACEHOLDER
from rotator.core.keys.discovery import KeyLocation
from rotator.core.keys.installation import Installation
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.engine.context import ledger_document_name
from rotator.engine.installation import read_installation
from rotator.engine.observation.discovery import recover_groups
from rotator.engine.observation.ledgers import read_ledger
from rotator.errors import RejectedError
from rotator.ports import LedgerStore
from rotator.services.common.clock import current_time
from rotator.services.init.access import InitAccess
from rotator.structs import Frozen
from rotator.wiring.state_path import choose_vault_instance, resolve_instance_name


class KnownInstallation(Frozen):
    """An existing installation in this Vault.

    Attributes:
        prefix: its `vault.state`.
        stored: its stored identity, or None if it has not run yet.
        secrets: the paths of its secrets and customer lists. A group's path has the placeholder.
        is_complete: False if it may have further secrets, because a ledger could not be read.
    """

    prefix: str
    instance: str
    stored: Installation | None = None
    secrets: frozenset[str] = frozenset()
    is_complete: bool = True

    def manages(self, secret: str) -> bool:
        """Return whether a secret is a target's, or has the path of a customer's secret."""
        parts = secret.split("/")
        templates = (
            "/".join((*parts[:index], CUSTOMER_PLACEHOLDER, *parts[index + 1 :]))
            for index in range(len(parts))
        )
        return secret in self.secrets or not self.secrets.isdisjoint(templates)


class KnownInstallations(Frozen):
    """The installations from which a new one must differ.

    Attributes:
        in_vault: the installations in this Vault.
        elsewhere: the instance names of configurations that use another store.
    """

    in_vault: tuple[KnownInstallation, ...]
    elsewhere: frozenset[str]

    @property
    def prefixes(self) -> tuple[str, ...]:
        return tuple(installation.prefix for installation in self.in_vault)

    def choose_instance(self, name: str, keys: Mapping[str, IssuedKey]) -> str:
        """Return the instance name for a new installation; see `choose_vault_instance`."""
        taken = self.elsewhere | {installation.instance for installation in self.in_vault}
        return choose_vault_instance(name, taken, keys.values(), current_time())


def list_configured_installations(
    configs: Iterable[Config], access: InitAccess
) -> KnownInstallations:
    """Return the installations that configurations describe, without contacting Vault."""
    in_vault: dict[str, KnownInstallation] = {}
    elsewhere = set[str]()
    server = (access.vault.address, access.vault.namespace)
    for config in configs:
        table = config.vault
        if table is not None and (table.address, table.namespace) == server:
            secrets = {target.secret.path for target in config.targets}
            secrets |= {path for group in config.groups for path in (group.secret, *group.members)}
            if table.state in in_vault:
                secrets |= in_vault[table.state].secrets
            in_vault[table.state] = KnownInstallation(
                table.state, config.instance, secrets=frozenset(secrets)
            )
        elif config.openrouter.base_url == access.openrouter.base_url.rstrip("/"):
            elsewhere.add(config.instance)
    return KnownInstallations(tuple(in_vault.values()), frozenset(elsewhere))


def add_stored_installations(
    known: KnownInstallations,
    vault: VaultClient,
    prefixes: Iterable[str],
    keys: Mapping[str, IssuedKey],
) -> KnownInstallations:
    """Return `known` with the state that Vault has at their paths and at further `prefixes`.

    Raises:
        ServiceError: Vault is unavailable.
    """
    by_prefix = {installation.prefix: installation for installation in known.in_vault}
    for prefix in dict.fromkeys((*known.prefixes, *prefixes)):
        earlier = by_prefix.get(prefix)
        if earlier is not None and earlier.stored is not None:
            continue
        ledgers = VaultLedgerStore(vault, prefix)
        with suppress(RejectedError):
            if (stored := read_installation(ledgers)) is not None:
                secrets, is_complete = _read_secret_paths(ledgers, keys)
                by_prefix[prefix] = KnownInstallation(
                    prefix,
                    resolve_instance_name(stored, keys.values()),
                    stored,
                    secrets | earlier.secrets if earlier is not None else secrets,
                    is_complete,
                )
    return replace(known, in_vault=tuple(by_prefix.values()))


def _read_secret_paths(
    ledgers: LedgerStore, keys: Mapping[str, IssuedKey]
) -> tuple[frozenset[str], bool]:
    """Return the paths that an installation's ledgers name, and whether those are all its paths."""
    paths: dict[str, tuple[str, ...]] = {}
    is_complete = False
    with suppress(RejectedError, ValueError):
        names = ledgers.names(ledger_document_name(""))
        for name in names:
            if not name.endswith("/") and (ledger := read_ledger(ledgers, name)) is not None:
                paths[name] = (ledger.secret.path,)
        # A group can have thousands of ledgers, of which a sample shows the path.
        if any(name.endswith("/") for name in names):
            for group in recover_groups(ledgers, keys):
                paths[f"{group.name}/"] = (group.secret, *group.members)
        is_complete = paths.keys() >= set(names)
    return frozenset().union(*paths.values()), is_complete


def select_owner(
    known: KnownInstallations,
    is_searched: Callable[[str], bool],
    found: Collection[KeyLocation],
    keys: Mapping[str, IssuedKey],
) -> KnownInstallation | None:
    """Return the installation that has a searched or a found secret, or None if there is none.

    Of several such installations, the one with the most keys is returned.
    """
    key_counts = _count_keys_by_installation(keys.values())
    found_counts = _count_keys_by_installation(
        keys[location.key_hash] for location in found if location.key_hash in keys
    )

    def count(counts: Counter[str], installation: KnownInstallation) -> int:
        return counts[installation.stored.id] if installation.stored is not None else 0

    owners = (
        installation
        for installation in known.in_vault
        if any(map(is_searched, installation.secrets))
        or any(installation.manages(location.secret) for location in found)
        # A key's name decides only without ledgers, because staging may have a copy of that key.
        or (not installation.is_complete and count(found_counts, installation))
    )
    return max(owners, key=lambda installation: count(key_counts, installation), default=None)


def _count_keys_by_installation(keys: Iterable[IssuedKey]) -> Counter[str]:
    return Counter(marker.installation for key in keys if (marker := parse_marker(key.name)))
