"""The adapter over TLS, with a certificate (``loopback.pem``) that is not trusted by default."""

import ssl
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.errors import OutcomeUnknownError, TransientError
from rotator.network.tls import create_tls_context
from tests.integration.adapters.openrouter.conftest import IssuerFor
from tests.support.network.loopback import CERTIFICATE, drip, head
from tests.support.openrouter.raw_server import RawServer, send_response
from tests.support.openrouter.responses import HASH, PLAINTEXT, key_json

NEW = NewKeySpec(name="a key")


@pytest.fixture
def tls_server() -> Iterator[RawServer]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATE)
    with RawServer(tls=context) as running:
        yield running


def test_a_configured_certificate_authority_is_trusted(
    tls_server: RawServer, issuer_for: IssuerFor
) -> None:
    tls_server.will(send_response(201, {"key": PLAINTEXT, "data": key_json()}))
    minted = issuer_for(tls_server.url, ca_cert=CERTIFICATE).create(NEW)
    assert minted.key.hash == HASH


def test_an_untrusted_certificate_is_rejected_before_anything_is_sent(
    tls_server: RawServer, issuer_for: IssuerFor
) -> None:
    tls_server.will(send_response(201, {"key": PLAINTEXT, "data": key_json()}))
    with pytest.raises(
        TransientError, match=r"certificate verification failed.*set openrouter.ca_cert"
    ):
        issuer_for(tls_server.url).create(NEW)
    assert tls_server.calls == []


@pytest.mark.parametrize(
    "begun", [b"HTTP/1.1 201 Created\r\n", head(201, {"content-length": "99999"})]
)
def test_a_slowly_sent_response_does_not_outlast_the_timeout_over_tls(
    tls_server: RawServer, issuer_for: IssuerFor, begun: bytes
) -> None:
    tls_server.will(drip(begun, b"a: b\r\n"))
    issuer = issuer_for(tls_server.url, ca_cert=CERTIFICATE, timeout=timedelta(seconds=3))
    with pytest.raises(OutcomeUnknownError):
        issuer.create(NEW)
    assert tls_server.wait_for_calls(1) == ["POST /keys"]


@pytest.mark.parametrize("certificate", [CERTIFICATE, None])
def test_sslkeylogfile_is_ignored(
    tls_server: RawServer,
    issuer_for: IssuerFor,
    certificate: Path | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    keys = tmp_path / "keys"
    monkeypatch.setenv("SSLKEYLOGFILE", str(keys))
    tls_server.will(send_response(201, {"key": PLAINTEXT, "data": key_json()}))
    issuer = issuer_for(tls_server.url, ca_cert=certificate)
    if certificate is None:
        with pytest.raises(TransientError, match="certificate"):
            issuer.create(NEW)
    else:
        issuer.create(NEW)
    assert not keys.exists()


def test_an_authority_that_this_machine_trusts_is_trusted(
    tls_server: RawServer, issuer_for: IssuerFor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))  # OpenSSL's default trust store
    tls_server.will(send_response(201, {"key": PLAINTEXT, "data": key_json()}))
    assert issuer_for(tls_server.url).create(NEW).key.hash == HASH


@pytest.mark.parametrize(
    ("system", "uses_certifi"),
    [("missing", True), ("empty", True), ("file", False), ("directory", False), ("named", False)],
)
def test_certifi_is_trusted_only_if_the_system_has_no_trust_store(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, system: str, uses_certifi: bool
) -> None:
    def load_default_paths(context: ssl.SSLContext) -> None:
        if system == "file":
            context.load_verify_locations(CERTIFICATE)

    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    if system == "named":
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "misspelled.pem"))
    if system == "directory":
        (tmp_path / "0123abcd.0").touch()
    directory = None if system == "missing" else str(tmp_path)
    paths = ssl.get_default_verify_paths()._replace(capath=directory)
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    monkeypatch.setattr(ssl.SSLContext, "set_default_verify_paths", load_default_paths)
    assert (create_tls_context(None).cert_store_stats()["x509"] > 1) is uses_certifi
