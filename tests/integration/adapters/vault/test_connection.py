"""The transport to Vault: TLS, proxies, concurrency, library exceptions and arbitrary responses."""

import inspect
import json
import socket
import subprocess
import tempfile
import threading
import time
import warnings
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import urllib3.exceptions
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rotator.adapters.clock import SystemClock
from rotator.adapters.vault import VaultClient, VaultSecretStore, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.errors import (
    ConfigurationError,
    OutcomeUnknownError,
    RotatorError,
    ServiceError,
    TransientError,
)
from rotator.secret import Secret, SecretFields
from tests.integration.adapters.vault.conftest import TOKEN, Connect
from tests.integration.adapters.vault.raw_vault import RawVault
from tests.support.clock import ManualClock
from tests.support.network.loopback import head, raw
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer, free_port
from tests.support.threads import race

LIBRARIES = [
    kind
    for _, kind in inspect.getmembers(urllib3.exceptions, inspect.isclass)
    if issubclass(kind, Exception) and not issubclass(kind, Warning)
]


FIELDS = SecretFields({"k": "v"})


def instance(kind: type[Exception]) -> Exception:
    """Build an exception that contains a canary, without calling its constructor."""
    error = kind.__new__(kind)
    error.args = ("CANARY", "CANARY", 0)
    return error


@pytest.mark.parametrize("kind", LIBRARIES, ids=lambda kind: f"{kind.__module__}.{kind.__name__}")
def test_no_library_exception_escapes_the_adapter(
    vault: RawVault, connect: Connect, kind: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(vault.address)
    store = VaultSecretStore(client)
    store.read("secret/a")

    def fail(*_: Any, **__: Any) -> None:
        raise instance(kind)

    monkeypatch.setattr(client._connection._session._pool, "request", fail)
    for operation in (lambda: store.read("secret/a"), lambda: store.write("secret/a", FIELDS, 0)):
        with pytest.raises(ServiceError) as caught:
            operation()
        assert isinstance(caught.value, TransientError | OutcomeUnknownError)
        assert "CANARY" not in str(caught.value)
        assert caught.value.__context__ is None


@pytest.mark.parametrize(
    ("address", "words"),
    [
        ("http://127.0.0.1:{free}", "connection refused"),
        ("http://nowhere.invalid:8200", "the host name cannot be resolved"),
        ("https://127.0.0.1:{plain}", "TLS failed: .* does not use TLS"),
    ],
)
def test_a_failed_connection_reports_its_cause(
    real_vault: VaultServer, connect: Connect, address: str, words: str
) -> None:
    plain = real_vault.address.rsplit(":", 1)[1]
    client = connect(address.format(free=free_port(), plain=plain))
    with pytest.raises(TransientError, match=words):
        client.check()


def test_certificates_that_cannot_be_used_are_all_named(tmp_path: Path) -> None:
    garbage = tmp_path / "garbage.pem"
    garbage.write_text("no certificate")
    bad = VaultSettings("https://v", ca_cert=tmp_path / "none.pem", client_cert=garbage)
    with pytest.raises(ConfigurationError) as caught:
        VaultClient(bad, TokenLogin(lambda: Secret(TOKEN)), SystemClock())
    assert len(caught.value.problems) == 2
    assert "No such file" in caught.value.problems[0]
    assert str(garbage) in caught.value.problems[1]


@pytest.fixture(scope="module")
def tls_vault() -> Iterator[tuple[str, Path]]:
    """Yield the address and CA file of a real Vault that generates its own certificate."""
    binary = find_program("vault")
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        command = [
            *(str(binary), "server", "-dev", "-dev-tls", f"-dev-tls-cert-dir={folder}"),
            *(f"-dev-listen-address=127.0.0.1:{port}", "-dev-root-token-id=root"),
            "-dev-no-store-token",
        ]
        with subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env={"HOME": folder}
        ) as process:
            authority = Path(folder) / "vault-ca.pem"
            for _ in range(200):
                if authority.exists() and is_listening(port):
                    break
                time.sleep(0.05)
            yield f"https://127.0.0.1:{port}", authority
            process.terminate()


def is_listening(port: int) -> bool:
    with socket.socket() as attempt:
        return attempt.connect_ex(("127.0.0.1", port)) == 0


def tls_client(address: str, ca_cert: Path | None, proxy: str | None = None) -> VaultClient:
    chosen = VaultSettings(
        address, ca_cert=ca_cert, proxy=lambda: proxy, timeout=timedelta(seconds=10)
    )
    return VaultClient(chosen, TokenLogin(lambda: Secret("root")), SystemClock())


def test_a_certificate_of_the_given_authority_is_accepted(tls_vault: tuple[str, Path]) -> None:
    client = tls_client(*tls_vault)
    assert client.check().version
    assert client.token().policies == {"root"}
    tls = client._connection._session._pool.conn_kw["ssl_context"]
    assert len(tls.get_ca_certs()) == 1  # only the configured CA
    client.close()


def test_a_certificate_of_an_unknown_authority_is_rejected_before_the_token_is_sent(
    tls_vault: tuple[str, Path],
) -> None:
    client = tls_client(tls_vault[0], None)
    with pytest.raises(TransientError, match="certificate verification failed") as caught:
        client.token()
    assert caught.value.status is None
    client.close()


def test_a_certificate_for_another_name_is_rejected(tls_vault: tuple[str, Path]) -> None:
    address, authority = tls_vault
    with Forwarder(int(address.rsplit(":", 1)[1])) as port:
        client = tls_client(f"https://127.0.0.2:{port}", authority)
        with pytest.raises(TransientError, match="certificate verification failed"):
            client.token()
        client.close()


def test_tls_to_vault_works_through_a_connect_proxy(tls_vault: tuple[str, Path]) -> None:
    address, authority = tls_vault
    with Forwarder(int(address.rsplit(":", 1)[1]), proxy=b"200 OK") as port:
        client = tls_client("https://127.0.0.1:1", authority, proxy=f"http://127.0.0.2:{port}")
        assert client.token().policies == {"root"}
        assert client.check().version
        client.close()


def test_a_proxy_that_rejects_the_connection_is_named_in_the_error(
    tls_vault: tuple[str, Path],
) -> None:
    address, authority = tls_vault
    with Forwarder(int(address.rsplit(":", 1)[1]), proxy=b"403 Forbidden") as port:
        client = tls_client("https://127.0.0.1:1", authority, proxy=f"http://127.0.0.2:{port}")
        with pytest.raises(
            TransientError, match=r"through http://127.0.0.2:\d+: the proxy returned HTTP 403"
        ):
            client.token()
        client.close()
    client = tls_client(address, authority, proxy=f"http://127.0.0.1:{free_port()}")
    with pytest.raises(TransientError, match=r"through http://127.0.0.1:\d+: connection refused"):
        client.token()
    client.close()


class Forwarder:
    """Forwards one connection from 127.0.0.2 to a port of 127.0.0.1, in both directions.

    If `proxy` is given, it acts as an HTTP proxy and sends that response first.
    """

    def __init__(self, target: int, proxy: bytes = b"") -> None:
        self._target = target
        self._proxy = proxy
        self._listener = socket.create_server(("127.0.0.2", 0))

    def __enter__(self) -> int:
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        port: int = self._listener.getsockname()[1]
        return port

    def _run(self) -> None:
        near, _ = self._listener.accept()
        if self._proxy:
            request = b""
            while not request.endswith(b"\r\n\r\n"):
                request += near.recv(1)
            assert request.startswith(b"CONNECT 127.0.0.1:1 HTTP/1.")
            near.sendall(b"HTTP/1.1 " + self._proxy + b"\r\n\r\n")
        far = socket.create_connection(("127.0.0.1", self._target))

        def copy(source: socket.socket, sink: socket.socket) -> None:
            try:
                while data := source.recv(65536):
                    sink.sendall(data)
                sink.shutdown(socket.SHUT_WR)
            except OSError:
                pass

        back = threading.Thread(target=copy, args=(far, near), daemon=True)
        back.start()
        copy(near, far)
        back.join()
        near.close()
        far.close()

    def __exit__(self, *_: object) -> None:
        self._thread.join(10)
        self._listener.close()


@pytest.mark.slow
def test_sixteen_threads_share_a_client_without_mixing_up_responses(
    real_vault: VaultServer, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    client = connect(real_vault.address, TokenLogin(lambda: Secret(real_vault.root_token)))
    store = VaultSecretStore(client)

    def work(number: int) -> str:
        path, last_value = f"secret/threads/{id(client)}-{number}", ""
        for turn in range(10):
            store.write(path, SecretFields({"v": f"{number}.{turn}"}), cas=turn)
            read = store.read(path)
            assert read.version == store.metadata(path).version == turn + 1
            assert read.fields is not None
            last_value = read.fields.reveal()["v"]
        return last_value

    with caplog.at_level("WARNING", logger="urllib3"):
        assert race(work, 16) == [f"{number}.9" for number in range(16)]
    assert "pool is full" not in caplog.text


def test_connections_are_kept_between_calls(real_vault: VaultServer, connect: Connect) -> None:
    client = connect(real_vault.address, TokenLogin(lambda: Secret(real_vault.root_token)))
    store = VaultSecretStore(client)
    for _ in range(20):
        store.read("secret/kept")
    pool = client._connection._session._pool
    assert pool.num_connections == 1
    assert pool.num_requests >= 20


def test_an_outage_ends_without_a_new_client(real_vault: VaultServer, connect: Connect) -> None:
    client = connect(real_vault.address, TokenLogin(lambda: Secret(real_vault.root_token)))
    store = VaultSecretStore(client)
    assert store.read("secret/outage").version == 0
    real_vault.stop()
    with pytest.raises(TransientError):
        store.read("secret/outage")
    real_vault.start()
    assert store.read("secret/outage").version == 0


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=12), inner, max_size=4)
    ),
    max_leaves=12,
)
ENVELOPES = st.fixed_dictionaries(
    {},
    optional={
        "errors": JSON | st.lists(st.text(), max_size=2),
        "auth": JSON,
        "data": JSON
        | st.fixed_dictionaries(
            {},
            optional={
                "data": JSON,
                "metadata": JSON
                | st.fixed_dictionaries({"version": JSON, "created_time": JSON}, optional={}),
                "current_version": JSON,
                "versions": JSON | st.dictionaries(st.sampled_from("0123"), JSON, max_size=3),
                "version": JSON,
                "created_time": JSON,
                "path": JSON,
                "type": st.sampled_from(["kv", "x"]) | JSON,
                "options": JSON,
                "ttl": JSON,
                "policies": JSON,
                "renewable": JSON,
            },
        ),
        "initialized": JSON,
        "version": JSON,
    },
)
BODIES = st.binary(max_size=60) | (JSON | ENVELOPES).map(lambda body: json.dumps(body).encode())
HEADER_TEXT = st.text(st.characters(min_codepoint=32, max_codepoint=255), max_size=30)
HEADERS = st.dictionaries(
    st.sampled_from(["Date", "Retry-After", "Location", "Content-Type", "Content-Encoding", "X"]),
    HEADER_TEXT | st.sampled_from(["Wed, 04 Mar 2026 12:00:00 GMT", "nan", "1e999", "gzip"]),
    max_size=4,
)
STATUSES = st.integers(200, 599) | st.sampled_from([200, 204, 307, 400, 403, 404, 429, 500, 503])


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=150)
@given(status=STATUSES, headers=HEADERS, body=BODIES, everywhere=st.booleans())
def test_any_response_produces_a_value_or_a_rotator_error(
    vault: RawVault, status: int, headers: dict[str, str], body: bytes, everywhere: bool
) -> None:
    sized = {**headers, "Content-Length": str(len(body)), "Connection": "close"}
    reply = raw(head(status, sized) + body)
    vault.scripted = lambda request: everywhere or request.path.startswith("secret/")
    vault.will(reply)
    client = VaultClient(
        VaultSettings(vault.address), TokenLogin(lambda: Secret(TOKEN)), ManualClock(may_sleep=True)
    )
    store, raised = VaultSecretStore(client), list[RotatorError]()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for operation in (
            lambda: store.read("secret/a"),
            lambda: store.metadata("secret/a"),
            lambda: store.write("secret/a", SecretFields({"k": "v"}), cas=0),
            client.check,
            client.token,
            lambda: client.capabilities(["secret/data/a"]),
        ):
            try:
                operation()
            except RotatorError as error:
                raised.append(error)
    client.close()
    for exception in raised:
        assert TOKEN not in repr(vars(exception))
        assert str(exception).isprintable()
        assert exception.__context__ is None
