"""The Vault adapter fulfills the store contracts, against the real Vault and the sandbox."""

from collections.abc import Iterator

import pytest

from rotator.ports import LedgerStore, SecretStore
from rotator.sandbox.server import Sandbox
from tests.contract.ledger_store_contract import LedgerBench, VaultLedgerStoreContract
from tests.contract.secret_store_contract import SecretBench, VaultSecretStoreContract
from tests.contract.vault_bench import VaultLedgerBench, VaultSecretBench, relayed
from tests.support.servers.vault_server import VaultServer


class TestSecretsOnTheRealVault(VaultSecretStoreContract):
    @pytest.fixture
    def bench(self, real_vault: VaultServer) -> Iterator[SecretBench]:
        with relayed(real_vault.address, real_vault.root_token) as parts:
            yield VaultSecretBench(*parts)


class TestLedgersOnTheRealVault(VaultLedgerStoreContract):
    @pytest.fixture
    def bench(self, real_vault: VaultServer) -> Iterator[LedgerBench]:
        with relayed(real_vault.address, real_vault.root_token) as parts:
            yield VaultLedgerBench(*parts)


class TestSecretsOnTheSandbox(VaultSecretStoreContract):
    @pytest.fixture
    def bench(self) -> Iterator[SecretBench]:
        with Sandbox() as sandbox, relayed(sandbox.vault_url, sandbox.vault_token) as parts:
            yield VaultSecretBench(*parts)


class TestLedgersOnTheSandbox(VaultLedgerStoreContract):
    @pytest.fixture
    def bench(self) -> Iterator[LedgerBench]:
        with Sandbox() as sandbox, relayed(sandbox.vault_url, sandbox.vault_token) as parts:
            yield VaultLedgerBench(*parts)


def as_ports(
    secrets: VaultSecretBench, ledgers: VaultLedgerBench
) -> tuple[SecretStore, LedgerStore]:
    """Make the type checker verify that both stores implement their ports."""
    return secrets.store, ledgers.store
