"""Fixtures for testing the Vault adapter against a scripted server and against a real Vault."""

from collections.abc import Callable, Iterator
from datetime import timedelta

import hvac
import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.vault import VaultClient, VaultSecretStore, VaultSettings
from rotator.adapters.vault.login import LoginMethod, TokenLogin
from rotator.ports import Clock
from rotator.secret import Secret
from tests.integration.adapters.vault.failure_replies import NEVER_COMPLETE
from tests.integration.adapters.vault.raw_vault import RawVault
from tests.support.servers.vault_server import VaultServer

TOKEN = "hvs.CANARYtokenCANARY"
VALUE = "sk-or-v1-CANARYvalueCANARY"


Connect = Callable[..., VaultClient]


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Iterator[Connect]:
    """Yield a factory for clients that renew tokens without jitter, and close them afterwards."""
    monkeypatch.setattr("rotator.adapters.vault.token.RENEW_JITTER_FRACTION", 0.0)
    clients: list[VaultClient] = []

    def make(
        address: str,
        login: LoginMethod | None = None,
        *,
        timeout: float = 10.0,
        clock: Clock | None = None,
        threads: int = 16,
    ) -> VaultClient:
        client = VaultClient(
            VaultSettings(address, timeout=timedelta(seconds=timeout)),
            login or TokenLogin(lambda: Secret(TOKEN)),
            clock or SystemClock(),
            threads=threads,
        )
        clients.append(client)
        return client

    yield make
    for client in clients:
        client.close()


@pytest.fixture
def vault() -> Iterator[RawVault]:
    with RawVault() as running:
        yield running


@pytest.fixture
def store(vault: RawVault, connect: Connect, request: pytest.FixtureRequest) -> VaultSecretStore:
    """A secret store on the scripted server. The timeout is short only if the test must reach it."""
    reply = request.getfixturevalue("reply") if "reply" in request.fixturenames else None
    timeout = 3.0 if reply in NEVER_COMPLETE.values() else 30.0
    return VaultSecretStore(connect(vault.address, timeout=timeout))


@pytest.fixture
def root(real_vault: VaultServer) -> Iterator[hvac.Client]:
    """An hvac client for the real Vault, authenticated with the root token."""
    client = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    yield client
    client.adapter.close()
