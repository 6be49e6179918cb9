"""Vault's health endpoint, and the behavior of a sealed Vault."""

from typing import Any

import hvac
import pytest

from rotator.adapters.vault import VaultHealth, VaultSecretStore
from rotator.adapters.vault.connection import MAX_ATTEMPTS
from rotator.adapters.vault.login import TokenLogin
from rotator.errors import OutcomeUnknownError, TransientError
from rotator.secret import Secret, SecretFields
from tests.integration.adapters.vault.conftest import Connect
from tests.integration.adapters.vault.raw_vault import RawVault, errors, page, send_response
from tests.support.network.loopback import Reply, hang_up
from tests.support.servers.vault_server import VaultServer


def health(status: int, **rest: Any) -> Reply:
    document = {"initialized": True, "sealed": False, "standby": False, "version": "1.21.0"}
    return send_response(status, {**document, **rest})


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (health(200), VaultHealth(sealed=False, standby=False, version="1.21.0")),
        (health(200, standby=True), VaultHealth(sealed=False, standby=True, version="1.21.0")),
        (health(200, sealed=True), VaultHealth(sealed=True, standby=False, version="1.21.0")),
        (health(200, version="1\x1b[0m"), VaultHealth(False, False, "1 [0m")),
    ],
)
def test_a_servers_state_is_read_without_a_token(
    vault: RawVault, connect: Connect, reply: Reply, expected: VaultHealth
) -> None:
    vault.respond = lambda sent: reply
    assert connect(vault.address).check() == expected
    assert len(vault.requests) == (MAX_ATTEMPTS if expected.sealed else 1)
    request = vault.requests[-1]
    assert request.path == "sys/health"
    assert "sealedcode=200" in request.target
    assert "x-vault-token" not in request.headers


@pytest.mark.parametrize(
    "reply",
    [
        page(200),
        page(503),
        page(530),
        send_response(204, b""),
        hang_up(),
        errors(500),
        send_response(200, {}),
        health(501, initialized=False),
    ],
)
def test_a_health_check_raises_a_transient_error_if_vault_is_not_working(
    vault: RawVault, connect: Connect, reply: Reply
) -> None:
    vault.respond = lambda request: reply
    with pytest.raises(TransientError):
        connect(vault.address).check()


def test_a_sealed_real_vault_rejects_reads_and_writes_and_reports_the_seal(
    real_vault: VaultServer, root: hvac.Client, connect: Connect
) -> None:
    client = connect(real_vault.address, TokenLogin(lambda: Secret(real_vault.root_token)))
    store = VaultSecretStore(client)
    assert store.read("secret/sealed").version == 0
    root.sys.seal()
    try:
        assert client.check().sealed
        with pytest.raises(OutcomeUnknownError, match="Vault is sealed") as caught:
            store.write("secret/sealed", SecretFields({"a": "1"}), cas=0)
        assert caught.value.status == 503
        with pytest.raises(TransientError, match="Vault is sealed"):
            store.read("secret/sealed")
    finally:
        real_vault.stop()
        real_vault.start()
    assert not client.check().sealed
    assert store.read("secret/sealed").version == 0
