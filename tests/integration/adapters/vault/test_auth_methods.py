"""Each auth method against a real Vault: the credentials sent, and how rejections are handled."""

import base64
import json
import os
import ssl
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import hvac
import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.vault import VaultClient, VaultSecretStore, VaultSettings
from rotator.adapters.vault.login import (
    AppRoleLogin,
    CertLogin,
    JwtLogin,
    LoginMethod,
    SecretIdUnwrapper,
)
from rotator.errors import ServiceError, UnauthorizedError
from rotator.secret import Secret
from tests.integration.adapters.vault.conftest import Connect
from tests.support.clock import ManualClock
from tests.support.docs.guides import blocks
from tests.support.network.loopback import CERTIFICATE, Loopback
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer
from tests.support.threads import race

POLICY = 'path "secret/data/methods/*" { capabilities = ["create", "update", "read"] }'


@dataclass(frozen=True, slots=True)
class AuthMount:
    """A real Vault with a policy, and a mount path for one auth method.

    Attributes:
        address: Vault's address.
        root: a client with the root token.
        policy: the policy's name.
        mount: a mount path that is unique to the test and contains a slash.
        make: the factory for clients.
    """

    address: str
    root: hvac.Client
    policy: str
    mount: str
    make: Connect

    def connect(self, login: LoginMethod, clock: ManualClock | None = None) -> VaultClient:
        """Return a new client, as a process creates it at startup."""
        return self.make(self.address, login, clock=clock or ManualClock())

    def enable(self, kind: str, **settings: object) -> None:
        """Enable and configure an auth method."""
        self.root.sys.enable_auth_method(kind, path=self.mount)
        if settings:
            self.root.write_data(f"auth/{self.mount}/config", data=settings)

    def role(self, **settings: object) -> None:
        """Write the role ``rotator``."""
        role_settings = {"token_policies": [self.policy], "token_ttl": "1h", **settings}
        self.root.write_data(f"auth/{self.mount}/role/rotator", data=role_settings)

    def token_metadata(self, client: VaultClient) -> Any:
        """Return Vault's metadata for a client's token."""
        return self.root.auth.token.lookup(token_of(client))["data"]


@pytest.fixture
def auth_mount(real_vault: VaultServer, root: hvac.Client, connect: Connect) -> Iterator[AuthMount]:
    root.sys.create_or_update_policy("rotator-methods", POLICY)
    mount = f"team/{uuid.uuid4().hex[:8]}"
    yield AuthMount(real_vault.address, root, "rotator-methods", mount, connect)
    root.sys.disable_auth_method(mount)


def token_of(client: VaultClient) -> str:
    return client._token_manager.get_token().grant.token.reveal()


# --- signed tokens --------------------------------------------------------------------------------


class Signer:
    """Signs JWTs with a key from Vault's transit engine."""

    def __init__(self, root: hvac.Client) -> None:
        self._root = root
        self._mount = f"transit-{uuid.uuid4().hex[:8]}"
        root.sys.enable_secrets_engine("transit", path=self._mount)
        root.secrets.transit.create_key("k", key_type="rsa-2048", mount_point=self._mount)
        key = root.secrets.transit.read_key("k", mount_point=self._mount)["data"]
        self.public: str = key["keys"]["1"]["public_key"]

    def sign(self, **claims: object) -> str:
        """Return a token with these claims, valid for an hour."""
        now = int(time.time())
        head = {"alg": "RS256", "typ": "JWT"}
        body = {"iat": now, "nbf": now - 5, "exp": now + 3600, "jti": uuid.uuid4().hex, **claims}
        text = f"{_base64(json.dumps(head).encode())}.{_base64(json.dumps(body).encode())}"
        response = self._root.secrets.transit.sign_data(
            "k",
            hash_input=base64.b64encode(text.encode()).decode(),
            hash_algorithm="sha2-256",
            signature_algorithm="pkcs1v15",
            mount_point=self._mount,
        )
        signature = base64.b64decode(response["data"]["signature"].rpartition(":")[2])
        return f"{text}.{_base64(signature)}"

    def close(self) -> None:
        self._root.sys.disable_secrets_engine(self._mount)


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


@pytest.fixture
def signer(root: hvac.Client) -> Iterator[Signer]:
    instance = Signer(root)
    yield instance
    instance.close()


@pytest.mark.slow
def test_a_jwt_file_is_read_again_at_each_login(
    auth_mount: AuthMount, signer: Signer, tmp_path: Path
) -> None:
    auth_mount.enable("jwt", jwt_validation_pubkeys=[signer.public])
    auth_mount.role(role_type="jwt", user_claim="sub", bound_audiences=["vault"])
    file = tmp_path / "jwt"
    file.write_text(signer.sign(sub="first", aud="vault"))
    login = JwtLogin("jwt", "rotator", lambda: Secret(file.read_text()), auth_mount.mount)
    client = auth_mount.connect(login)
    assert VaultSecretStore(client).read("secret/methods/a").version == 0
    assert auth_mount.token_metadata(client)["display_name"].endswith("-first")

    file.write_text(signer.sign(sub="second", aud="vault"))
    auth_mount.root.auth.token.revoke(token_of(client))
    assert VaultSecretStore(client).read("secret/methods/a").version == 0
    assert auth_mount.token_metadata(client)["display_name"].endswith("-second")

    file.write_text(signer.sign(sub="third", aud="somebody-else"))
    with pytest.raises(UnauthorizedError, match="audience") as caught:
        auth_mount.connect(login).token()
    assert file.read_text() not in str(caught.value)


class ApiServer:
    """A fake Kubernetes API server that responds to Vault's TokenReview requests."""

    def __init__(self, accounts: dict[str, str]) -> None:
        self.accounts = accounts
        self.reviewed: list[str] = []
        stand_in = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                token = body["spec"]["token"]
                stand_in.reviewed.append(token)
                text = json.dumps(stand_in.review(self.path, body)).encode()
                self.send_response(201)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            def log_message(self, *args: object) -> None:
                """Suppress request logging."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"http://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(target=self._server.serve_forever)

    def review(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        assert path == "/apis/authentication.k8s.io/v1/tokenreviews"
        user = self.accounts.get(body["spec"]["token"])
        status: dict[str, Any] = {"authenticated": False, "error": "not known"}
        if user is not None:
            status = {
                "authenticated": True,
                "user": {"username": user, "uid": "u-1", "groups": ["system:authenticated"]},
                "audiences": ["vault"],
            }
        return {**body, "status": status}

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


def test_a_service_accounts_token_is_reviewed_and_read_again_at_each_login(
    auth_mount: AuthMount, signer: Signer, tmp_path: Path
) -> None:
    def projected() -> str:
        return signer.sign(
            iss="https://kubernetes.default.svc",
            sub="system:serviceaccount:keys:rotator",
            aud=["vault"],
            **{
                "kubernetes.io": {
                    "namespace": "keys",
                    "serviceaccount": {"name": "rotator", "uid": "u-1"},
                }
            },
        )

    file = tmp_path / "token"
    first, second, unknown = projected(), projected(), projected()
    accounts = dict.fromkeys((first, second), "system:serviceaccount:keys:rotator")
    with ApiServer(accounts) as api:
        auth_mount.enable(
            "kubernetes",
            kubernetes_host=api.address,
            token_reviewer_jwt=signer.sign(sub="reviewer"),
            disable_local_ca_jwt=True,
        )
        auth_mount.role(
            bound_service_account_names="rotator",
            bound_service_account_namespaces="keys",
            audience="vault",
        )
        login = JwtLogin(
            "kubernetes", "rotator", lambda: Secret(file.read_text()), auth_mount.mount
        )
        client = auth_mount.connect(login)
        file.write_text(first)
        assert VaultSecretStore(client).read("secret/methods/a").version == 0
        file.write_text(second)
        auth_mount.root.auth.token.revoke(token_of(client))
        assert VaultSecretStore(client).read("secret/methods/a").version == 0
        assert api.reviewed == [first, second]
        file.write_text(unknown)
        with pytest.raises(UnauthorizedError, match="permission denied"):
            auth_mount.connect(login).token()


# --- certificates ------------------------------------------------------------------------------------


class Authority:
    """A certificate authority for one test, in Vault's PKI engine."""

    def __init__(self, root: hvac.Client, name: str) -> None:
        self._root = root
        self._mount = f"pki-{name}"
        root.sys.enable_secrets_engine("pki", path=self._mount)
        response = root.secrets.pki.generate_root("internal", name, mount_point=self._mount)
        self.certificate: str = response["data"]["certificate"]
        role = {"allow_any_name": True, "enforce_hostnames": False, "max_ttl": "1h"}
        root.secrets.pki.create_or_update_role("client", role, mount_point=self._mount)

    def issue(self, name: str, **options: str) -> tuple[str, str]:
        """Return a client certificate and its key."""
        data = self._root.secrets.pki.generate_certificate(
            "client", name, options, mount_point=self._mount
        )["data"]
        return data["certificate"], data["private_key"]


@contextmanager
def certified(server: VaultServer, login: LoginMethod, folder: Path) -> Iterator[VaultClient]:
    settings = VaultSettings(
        server.address,
        ca_cert=server.ca_cert,
        client_cert=folder / "tls.crt",
        client_key=folder / "tls.key",
    )
    client = VaultClient(settings, login, SystemClock())
    yield client
    client.close()


def put(folder: Path, certificate: str, key: str) -> None:
    """Replace the certificate file and the key file, each atomically, as cert-manager does."""
    for name, text in (("tls.crt", certificate), ("tls.key", key)):
        (folder / "new").write_text(text)
        (folder / "new").replace(folder / name)


@pytest.fixture(scope="module")
def secure_vault() -> Iterator[VaultServer]:
    """A second Vault, with TLS."""
    binary = find_program("vault")
    with VaultServer(binary, tls=True) as server:
        yield server


class MutualTlsListener(Loopback):
    """Verifies the client's certificate during the handshake, as Vault's listener optionally does."""

    def __init__(self, authority: Authority) -> None:
        super().__init__()
        self._tls = ssl.create_default_context(
            ssl.Purpose.CLIENT_AUTH, cadata=authority.certificate
        )
        self._tls.load_cert_chain(CERTIFICATE)
        self._tls.verify_mode = ssl.CERT_REQUIRED

    def serve(self, connection) -> None:
        with connection:
            with suppress(ssl.SSLError):
                self._tls.wrap_socket(connection.dup(), server_side=True).close()
            while connection.recv(4096):  # A reset could overtake the alert.
                pass


@pytest.mark.slow
def test_an_expired_certificate_gets_the_advice_to_renew_it(secure_vault, tmp_path) -> None:
    def advise(server) -> str:
        with certified(server, CertLogin("web", "expired"), tmp_path) as client:
            try:
                client.token()
            except ServiceError as error:
                return error.advice or "none"
        return ""

    root = hvac.Client(
        secure_vault.address, secure_vault.root_token, verify=str(secure_vault.ca_cert)
    )
    authority = Authority(root, "expired")
    root.sys.enable_auth_method("cert", path="expired")
    root.write_data("auth/expired/certs/web", data={"certificate": authority.certificate})
    put(
        tmp_path,
        *authority.issue(
            "rotator", not_after=f"{datetime.now(UTC) + timedelta(seconds=-5):%Y-%m-%dT%H:%M:%SZ}"
        ),
    )
    assert advise(secure_vault) == "renew or replace the certificate in `vault.client_cert`"
    with MutualTlsListener(authority) as listener:
        server = SimpleNamespace(address=f"https://{listener.host_and_port}", ca_cert=CERTIFICATE)
        assert advise(server) == "renew rotator's client certificate"


@pytest.mark.slow
def test_a_certificate_logs_in_and_a_new_one_is_taken_up_without_a_restart(
    secure_vault: VaultServer, tmp_path: Path
) -> None:
    root = hvac.Client(
        url=secure_vault.address, token=secure_vault.root_token, verify=str(secure_vault.ca_cert)
    )
    trusted, stranger = Authority(root, "trusted"), Authority(root, "stranger")
    root.sys.create_or_update_policy("rotator-methods", POLICY)
    root.sys.enable_auth_method("cert", path="team/cert")
    role = {
        "certificate": trusted.certificate, "allowed_common_names": ["rotator"],
        "token_policies": ["rotator-methods"], "token_ttl": "1h",
    }  # fmt: skip
    root.write_data("auth/team/cert/certs/web", data=role)
    old, new = trusted.issue("rotator"), trusted.issue("new")

    put(tmp_path, *stranger.issue("rotator"))
    with certified(secure_vault, CertLogin("web", "team/cert"), tmp_path) as client:
        store = VaultSecretStore(client)
        with pytest.raises(UnauthorizedError, match="certificate"):
            store.read("secret/methods/a")
        put(tmp_path, *old)
        assert store.read("secret/methods/a").version == 0
        # Midway through a renewal, the new certificate is paired with the old key.
        (tmp_path / "tls.crt").write_text(new[0])
        assert store.read("secret/methods/a").version == 0
        put(tmp_path, *new)
        root.write_data("auth/team/cert/certs/web", data=role | {"allowed_common_names": ["new"]})
        assert CertLogin("web", "team/cert").log_in(client._connection).renewable
        # While the pair is replaced repeatedly, no call fails and no login is rejected.
        pairs = [trusted.issue("new") for _ in range(2)]
        finished = threading.Event()

        def read(number: int) -> None:
            if number:
                for _ in range(30):
                    assert store.read("secret/methods/a").version == 0
                return
            for turn in range(40):
                put(tmp_path, *pairs[turn % 2])
            finished.set()

        assert [r for r in race(read, 5) if isinstance(r, Exception)] == []
        assert finished.is_set()
        with pytest.raises(UnauthorizedError):
            CertLogin("no-such-role", "team/cert").log_in(client._connection)
        assert CertLogin(None, "team/cert").log_in(client._connection).renewable
    root.adapter.close()


# --- AppRole -----------------------------------------------------------------------------------------


@pytest.fixture
def approle(auth_mount: AuthMount) -> str:
    """Create the role "rotator", and return its role ID."""
    auth_mount.enable("approle")
    auth_mount.role()
    response = auth_mount.root.auth.approle.read_role_id("rotator", mount_point=auth_mount.mount)
    role_id: str = response["data"]["role_id"]
    return role_id


def secret_id(auth_mount: AuthMount) -> Secret:
    response = auth_mount.root.auth.approle.generate_secret_id(
        "rotator", mount_point=auth_mount.mount
    )
    return Secret(response["data"]["secret_id"])


def wrapped_secret_id(auth_mount: AuthMount) -> str:
    response = auth_mount.root.auth.approle.generate_secret_id(
        "rotator", mount_point=auth_mount.mount, wrap_ttl="5m"
    )
    token: str = response["wrap_info"]["token"]
    return token


@pytest.fixture
def wrapped_login(
    approle: str, auth_mount: AuthMount, tmp_path: Path
) -> Callable[[], AppRoleLogin]:
    """Return a factory for logins that read a wrapping token from the file ``wrapped``."""
    file = tmp_path / "wrapped"

    def make() -> AppRoleLogin:
        return AppRoleLogin(
            lambda: Secret(approle),
            lambda: Secret(file.read_text()),
            auth_mount.mount,
            lambda: file.stat().st_mtime_ns,
            SecretIdUnwrapper(),
        )

    return make


def test_a_wrapped_secret_id_is_unwrapped_once_and_reused_for_later_logins(
    auth_mount: AuthMount, wrapped_login: Callable[[], AppRoleLogin], tmp_path: Path
) -> None:
    file = tmp_path / "wrapped"
    file.write_text(wrapped_secret_id(auth_mount))
    client = auth_mount.connect(wrapped_login())
    store = VaultSecretStore(client)
    assert store.read("secret/methods/a").version == 0
    auth_mount.root.auth.token.revoke(token_of(client))
    assert store.read("secret/methods/a").version == 0
    before = token_of(client)
    file.write_text(wrapped_secret_id(auth_mount))
    os.utime(file, ns=(1, 1))
    assert store.read("secret/methods/a").version == 0
    assert token_of(client) != before


def test_a_secret_id_that_was_already_unwrapped_is_reported_as_leaked(
    auth_mount: AuthMount, wrapped_login: Callable[[], AppRoleLogin], tmp_path: Path
) -> None:
    token = wrapped_secret_id(auth_mount)
    (tmp_path / "wrapped").write_text(token)
    thief = hvac.Client(url=auth_mount.address, token=token)
    stolen = thief.sys.unwrap()["data"]
    with pytest.raises(UnauthorizedError, match="the secret ID has leaked") as caught:
        auth_mount.connect(wrapped_login()).token()
    assert token not in str(caught.value)
    # The thief wraps the stolen secret ID in a new token to hide the theft.
    thief.token = auth_mount.root.token
    again = thief.sys.wrap(payload={"secret_id": stolen["secret_id"]}, ttl=300)
    (tmp_path / "wrapped").write_text(again["wrap_info"]["token"])
    with pytest.raises(UnauthorizedError, match="was not created at auth/"):
        auth_mount.connect(wrapped_login()).token()
    thief.adapter.close()


@pytest.mark.slow
def test_threads_that_share_a_limited_use_token_never_exceed_its_uses(
    auth_mount: AuthMount, approle: str
) -> None:
    """If concurrent requests exceed the token's uses, Vault responds with a 500."""
    auth_mount.role(token_num_uses=10)
    secret = secret_id(auth_mount)
    store = VaultSecretStore(
        auth_mount.connect(AppRoleLogin(lambda: Secret(approle), lambda: secret, auth_mount.mount))
    )
    with ThreadPoolExecutor(8) as pool:
        read = list(pool.map(lambda _: store.read("secret/methods/a").version, range(300)))
    assert read == [0] * 300


def test_a_batch_token_is_not_renewed_but_replaced(auth_mount: AuthMount, approle: str) -> None:
    auth_mount.role(token_ttl="1h", token_type="batch")
    secret = secret_id(auth_mount)
    login = AppRoleLogin(lambda: Secret(approle), lambda: secret, auth_mount.mount)
    clock = ManualClock()
    client = auth_mount.connect(login, clock)
    store = VaultSecretStore(client)
    assert store.read("secret/methods/a").version == 0
    first = token_of(client)
    assert first.startswith("hvb.")
    assert auth_mount.token_metadata(client)["type"] == "batch"
    clock.seconds += 2401
    assert store.read("secret/methods/a").version == 0
    assert token_of(client) != first


def test_a_token_is_renewed_until_its_max_ttl_is_near_and_then_replaced(
    auth_mount: AuthMount, approle: str
) -> None:
    secret = secret_id(auth_mount)
    login = AppRoleLogin(lambda: Secret(approle), lambda: secret, auth_mount.mount)
    clock = ManualClock()
    client = auth_mount.connect(login, clock)
    store = VaultSecretStore(client)
    assert store.read("secret/methods/a").version == 0
    first = token_of(client)
    clock.seconds += 2401
    assert store.read("secret/methods/a").version == 0
    assert token_of(client) == first
    assert auth_mount.token_metadata(client)["last_renewal_time"] > 0
    # From now on, a renewal grants less than an hour, as it does near a token's maximum TTL.
    auth_mount.role(token_ttl="50m", token_max_ttl="50m")
    clock.seconds += 2401
    assert store.read("secret/methods/a").version == 0
    assert token_of(client) != first


def test_a_secret_id_that_was_rewrapped_through_a_cubbyhole_is_detected(
    auth_mount: AuthMount, wrapped_login: Callable[[], AppRoleLogin], tmp_path: Path
) -> None:
    thief = hvac.Client(url=auth_mount.address, token=wrapped_secret_id(auth_mount))
    stolen = thief.sys.unwrap()["data"]["secret_id"]
    thief.token = auth_mount.root.auth.token.create(policies=["default"])["auth"]["client_token"]
    path = f"/v1/cubbyhole/auth/{auth_mount.mount}/role/rotator/secret-id"
    thief.adapter.post(path, json={"secret_id": stolen})
    again = thief.adapter.get(path, wrap_ttl="5m")
    response = again if isinstance(again, dict) else again.json()
    (tmp_path / "wrapped").write_text(response["wrap_info"]["token"])
    with pytest.raises(UnauthorizedError, match="was not created at auth/"):
        auth_mount.connect(wrapped_login()).token()
    thief.adapter.close()


def test_a_rejected_secret_id_is_not_retried_often_enough_to_lock_the_role(
    auth_mount: AuthMount, approle: str
) -> None:
    held, stamp = [Secret("wrong")], [1]
    auth = AppRoleLogin(
        lambda: Secret(approle), lambda: held[0], auth_mount.mount, stamp=lambda: stamp[0]
    )
    store = VaultSecretStore(auth_mount.connect(auth))
    for _ in range(12):
        with pytest.raises(UnauthorizedError, match="invalid role or secret ID"):
            store.read("secret/methods/a")
    held[0], stamp[0] = secret_id(auth_mount), 2
    assert store.read("secret/methods/a").version == 0, "the role is not locked"


@pytest.mark.slow
def test_the_certificate_login_on_the_security_page_works(
    secure_vault: VaultServer, tmp_path: Path
) -> None:
    root = hvac.Client(
        url=secure_vault.address, token=secure_vault.root_token, verify=str(secure_vault.ca_cert)
    )
    authority = Authority(root, "documented")
    root.sys.create_or_update_policy("rotator", POLICY)
    (tmp_path / "ca.pem").write_text(authority.certificate)
    example = (ROOT / "config.example.toml").read_text(encoding="utf-8")
    config = example.replace('instance = "prod"', 'instance = "main"')
    (tmp_path / "config.toml").write_text(config, encoding="utf-8")
    environment = {
        "PATH": f"{EXECUTABLE.parent}:{find_program('vault').parent}:{os.environ['PATH']}",
        "HOME": str(tmp_path),
        "VAULT_ADDR": secure_vault.address,
        "VAULT_TOKEN": secure_vault.root_token,
        "VAULT_CACERT": str(secure_vault.ca_cert),
    }
    _, commands = blocks("security.md", "A login for rotator")
    subprocess.run(["sh", "-euc", commands], env=environment, cwd=tmp_path, check=True)

    put(tmp_path, *authority.issue("rotator"))
    with certified(secure_vault, CertLogin("rotator", "cert"), tmp_path) as client:
        assert VaultSecretStore(client).read("secret/methods/a").version == 0
    root.adapter.close()
