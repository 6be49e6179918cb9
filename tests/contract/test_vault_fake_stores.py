"""The Vault fakes fulfill the contracts of both store ports."""

import uuid
from datetime import timedelta

import pytest

from rotator.ports import LedgerStore, SecretStore
from tests.contract.ledger_store_contract import LedgerBench, VaultLedgerStoreContract
from tests.contract.secret_store_contract import SecretBench, VaultSecretStoreContract
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.faults import Faults, Kind, next_write
from tests.support.fakes.vault import FakeLedgers, FakeSecrets, FakeVault


class FakeVaultBench:
    """The base of both benches: a fake Vault, and fault injection for the next write."""

    def __init__(self) -> None:
        self.clock = clock = FakeClock()
        self.vault = FakeVault(clock.now)
        self.faults = Faults(clock.now, clock.sleep)

    def lose_next_response(self) -> None:
        self.faults.choose = next_write(Kind.ANSWER_LOST)

    def lose_next_request(self) -> None:
        self.faults.choose = next_write(Kind.NO_EFFECT_LOST)


class FakeSecretBench(FakeVaultBench):
    """`SecretBench` over the fake."""

    def __init__(self) -> None:
        super().__init__()
        self.store: SecretStore = FakeSecrets(self.vault, self.faults)

    def path(self) -> str:
        return f"secret/contract/{uuid.uuid4().hex}"

    def delete(self, path: str) -> None:
        self.vault.delete(path)

    def destroy(self, path: str, version: int) -> None:
        self.vault.destroy(path, version)

    def forget(self, path: str) -> None:
        self.vault.forget(path)

    def enable_auto_delete(self, path: str) -> None:
        self.vault.delete_version_after[path] = timedelta(seconds=3)

    def wait_for_auto_delete(self, path: str) -> None:
        assert self.vault.current(path) is not None
        self.clock.advance(timedelta(seconds=3))

    def damage(self, path: str) -> None:
        self.vault.damaged.add(path)


class FakeLedgerBench(FakeVaultBench):
    """`LedgerBench` over the fake."""

    def __init__(self) -> None:
        super().__init__()
        self.store: LedgerStore = FakeLedgers(self.vault, self.faults)

    def name(self) -> str:
        return f"targets/{uuid.uuid4().hex}"

    def delete(self, name: str) -> None:
        self.vault.delete(FakeLedgers.prefix + name)

    def forget(self, name: str) -> None:
        self.vault.forget(FakeLedgers.prefix + name)


class TestTheFakeSecrets(VaultSecretStoreContract):
    @pytest.fixture
    def bench(self) -> SecretBench:
        return FakeSecretBench()


class TestTheFakeLedgers(VaultLedgerStoreContract):
    @pytest.fixture
    def bench(self) -> LedgerBench:
        return FakeLedgerBench()
