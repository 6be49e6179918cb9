"""A long-running client trusts an authority that is added to the system's trust store."""

import ssl
from contextlib import closing
from pathlib import Path

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter.issuer import OpenRouterIssuer, OpenRouterSettings
from rotator.adapters.vault import VaultClient, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.errors import TransientError
from rotator.secret import Secret
from tests.support.network.loopback import CERTIFICATE
from tests.support.openrouter.raw_server import RawServer, send_response


@pytest.fixture
def server():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATE)
    with RawServer(tls=context) as running:
        yield running


@pytest.fixture
def trust_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    file = tmp_path / "ca-certificates.crt"
    file.touch()
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    return file


def test_the_vault_client_reads_a_changed_trust_store(server, trust_store: Path) -> None:
    server.will(send_response(200, {"initialized": True, "version": "1.21"}))
    login = TokenLogin(lambda: Secret("unused"))
    with closing(VaultClient(VaultSettings(server.url), login, SystemClock())) as client:
        with pytest.raises(TransientError, match="certificate verification failed"):
            client.check()
        trust_store.write_bytes(CERTIFICATE.read_bytes())
        assert client.check().version == "1.21"


def test_the_openrouter_client_reads_a_changed_trust_store(server, trust_store: Path) -> None:
    server.will(send_response(200, {"data": []}))
    settings = OpenRouterSettings(base_url=server.url)
    with closing(OpenRouterIssuer(settings, lambda: Secret("unused"), SystemClock())) as issuer:
        with pytest.raises(TransientError, match="certificate verification failed"):
            issuer.list_keys(None)
        trust_store.write_bytes(CERTIFICATE.read_bytes())
        assert issuer.list_keys(None) == ()
