"""Opens the store that a configuration names: Vault or the embedded one.

Each adapter is imported only if it is used, because importing it costs start-up time and memory.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

from rotator.config import Config, SecretResolver
from rotator.config.schema import StoreConfig
from rotator.core.target import SecretRef
from rotator.ports import Clock
from rotator.secret import Secret
from rotator.wait_budget import WaitBudget
from rotator.wiring.credentials import resolve_proxy_url

if TYPE_CHECKING:
    from rotator.adapters.embedded.database import Database
    from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
    from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
    from rotator.adapters.vault import VaultClient, VaultLedgerStore, VaultSecretStore


@dataclass(frozen=True, slots=True)
class Stores:
    """Both store ports, and the connection behind them.

    Attributes:
        vault: the client of Vault, or None.
        database: the embedded store's database, or None.
        read_reference: reads a credential that the configuration refers to with ``{ vault = … }``.
    """

    secrets: VaultSecretStore | EmbeddedSecretStore
    ledgers: VaultLedgerStore | EmbeddedLedgerStore
    vault: VaultClient | None = None
    database: Database | None = None
    read_reference: Callable[[SecretRef], Secret | None] = lambda _: None


def open_vault_stores(
    config: Config, clock: Clock, wait_budget: WaitBudget, resolver: SecretResolver
) -> Stores:
    """Return the secret and ledger stores on Vault, without sending a request.

    Args:
        resolver: reads the credentials that are needed to reach Vault.
    """
    from rotator.adapters.vault import (
        VaultClient,
        VaultLedgerStore,
        VaultSecretStore,
        VaultSettings,
    )
    from rotator.wiring.vault_login import build_vault_login

    table = config.require_vault()
    vault = VaultClient(
        VaultSettings(
            address=table.address,
            namespace=table.namespace,
            ca_cert=table.ca_cert,
            client_cert=table.client_cert,
            client_key=table.client_key,
            tls_server_name=table.tls_server_name,
            proxy=partial(resolve_proxy_url, table.proxy, resolver, "vault.proxy"),
            timeout=table.timeout,
        ),
        build_vault_login(config, resolver),
        clock,
        threads=config.daemon.workers + 4,  # Extra threads for startup, resync and reload.
        patience=wait_budget,
    )
    secrets = VaultSecretStore(vault)
    return Stores(
        secrets,
        VaultLedgerStore(vault, table.state),
        vault=vault,
        read_reference=lambda ref: secrets.read_reference(ref.path, ref.field),
    )


def open_embedded_stores(
    table: StoreConfig,
    clock: Clock,
    wait_budget: WaitBudget,
    *,
    read_only: bool,
    reference_time: Callable[[], datetime | None],
    is_customer_list: Callable[[str], bool],
    is_configured: Callable[[str], bool],
) -> Stores:
    """Create the stores in a directory, without opening a file.

    Args:
        read_only: whether the command changes nothing, and so must not create a missing store.
        reference_time: returns OpenRouter's current time, if it is known.
        is_customer_list: returns whether a path is that of a customer list, which gets no file.
        is_configured: returns whether a target uses a path, so that its deleted file is restored.
    """
    from rotator.adapters.embedded.clock import read_store_time
    from rotator.adapters.embedded.database import Database
    from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
    from rotator.adapters.embedded.secret_store import EmbeddedSecretStore

    database = Database(
        table.path,
        timeout=table.timeout.total_seconds(),
        may_create=not read_only,
        wait_budget=wait_budget,
    )
    now = partial(read_store_time, clock, reference_time)
    return Stores(
        EmbeddedSecretStore(
            database, now, clock, lambda path: not is_customer_list(path), is_configured
        ),
        EmbeddedLedgerStore(database, now),
        database=database,
    )
