"""Logging in to Vault, renewing the token, and interpreting a 403."""

import threading
import time
from collections.abc import Callable, Iterator
from copy import replace
from pathlib import Path
from typing import Any

import hvac
import pytest

from rotator.adapters.vault import VaultClient, VaultSecretStore, VaultSettings
from rotator.adapters.vault.connection import MAX_ATTEMPTS
from rotator.adapters.vault.login import AppRoleLogin, CertLogin, JwtLogin, LoginMethod, TokenLogin
from rotator.errors import RejectedError, TransientError, UnauthorizedError
from rotator.secret import Secret, SecretFields
from tests.integration.adapters.vault.conftest import TOKEN, Connect
from tests.integration.adapters.vault.raw_vault import (
    RawVault,
    RecordedRequest,
    default_reply,
    errors,
    page,
    send_response,
    value,
    written,
)
from tests.support.clock import ManualClock
from tests.support.network.loopback import Loopback, Reply, hang_up
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import eventually
from tests.support.threads import race

POLICY = """
path "secret/data/login/*" { capabilities = ["create", "update", "read"] }
path "secret/metadata/login/*" { capabilities = ["read"] }
path "secret/data/readonly" { capabilities = ["read"] }
"""
INVALID_TOKEN_ERRORS = ("2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n",)


@pytest.fixture
def policy(root: hvac.Client) -> str:
    root.sys.create_or_update_policy("rotator-login", POLICY)
    return "rotator-login"


@pytest.fixture
def approle(root: hvac.Client, policy: str) -> Iterator[AppRoleLogin]:
    root.sys.enable_auth_method("approle", path="approle-login")
    root.auth.approle.create_or_update_approle(
        "r", token_policies=[policy], token_ttl="1h", mount_point="approle-login"
    )
    role = root.auth.approle.read_role_id("r", mount_point="approle-login")["data"]["role_id"]
    secret = root.auth.approle.generate_secret_id("r", mount_point="approle-login")
    yield AppRoleLogin(
        lambda: Secret(role), lambda: Secret(secret["data"]["secret_id"]), mount="approle-login"
    )
    root.sys.disable_auth_method("approle-login")


def a_token(root: hvac.Client, policy: str, **rest: Any) -> str:
    token: str = root.auth.token.create(policies=[policy], **rest)["auth"]["client_token"]
    return token


# --- the real Vault ------------------------------------------------------------------------------


def test_close_revokes_every_token_of_the_client_s_logins(real_vault, root, approle, connect):
    stamps = [0]
    client = connect(real_vault.address, replace(approle, stamp=lambda: stamps[0]))
    for stamps[0] in range(3):  # a replaced secret ID causes a new login
        client.stay_logged_in()
    leases = "/v1/sys/leases/lookup/auth/approle-login/login"
    assert len(root.adapter.list(leases)["data"]["keys"]) == 3
    client.close()
    with pytest.raises(hvac.exceptions.InvalidPath):  # Vault's response if there are no leases
        root.adapter.list(leases)


def test_a_revoked_token_is_blamed_on_the_rejected_login_also_while_logins_are_throttled(
    real_vault, root, approle, connect
):
    store = VaultSecretStore(connect(real_vault.address, approle, clock=ManualClock()))
    store.read("secret/login/a")
    root.auth.approle.destroy_secret_id("r", approle.secret_id().reveal(), approle.mount)
    root.sys.revoke_prefix(f"auth/{approle.mount}")
    for _ in range(2):
        with pytest.raises(UnauthorizedError, match="invalid role or secret ID"):
            store.read("secret/login/a")


def test_approle_logs_in_and_a_revoked_token_is_replaced_in_the_middle_of_a_write(
    real_vault: VaultServer, root: hvac.Client, approle: AppRoleLogin, connect: Connect
) -> None:
    client = connect(real_vault.address, approle)
    store = VaultSecretStore(client)
    assert store.write("secret/login/a", SecretFields({"n": "1"}), cas=0).version == 1
    root.auth.token.revoke(client._token_manager.get_token().grant.token.reveal())
    assert store.write("secret/login/a", SecretFields({"n": "2"}), cas=1).version == 2
    assert store.read("secret/login/a").version == 2
    assert "rotator-login" in client.token().policies


def test_a_wrong_secret_id_raises_an_unauthorized_error(
    real_vault: VaultServer, approle: AppRoleLogin, connect: Connect
) -> None:
    wrong = AppRoleLogin(approle.role_id, lambda: Secret("not-the-secret-id"), approle.mount)
    with pytest.raises(UnauthorizedError, match="invalid role or secret ID") as caught:
        connect(real_vault.address, wrong).token()
    assert "not-the-secret-id" not in str(caught.value)


def test_a_login_at_a_method_that_is_not_there_is_rejected(
    real_vault: VaultServer, approle: AppRoleLogin, connect: Connect
) -> None:
    nowhere = AppRoleLogin(approle.role_id, approle.secret_id, "no-such-mount")
    with pytest.raises(UnauthorizedError):
        connect(real_vault.address, nowhere).token()


def test_a_permission_error_names_the_path_and_the_missing_capability(
    real_vault: VaultServer, root: hvac.Client, policy: str, connect: Connect
) -> None:
    token = a_token(root, policy)
    store = VaultSecretStore(connect(real_vault.address, TokenLogin(lambda: Secret(token))))
    for operation, needs in (
        (lambda: store.read("secret/other"), "read on secret/data/other"),
        (lambda: store.metadata("secret/readonly"), "read on secret/metadata/readonly"),
        (
            lambda: store.write("secret/readonly", SecretFields({}), 0),
            "create on secret/data/readonly",
        ),
        (
            lambda: store.write("secret/readonly", SecretFields({}), 4),
            "update on secret/data/readonly",
        ),
    ):
        with pytest.raises(RejectedError, match=f"permission denied; needs {needs};") as caught:
            operation()
        assert caught.value.status == 403
        assert "for the configured paths only" in str(caught.value)


def test_a_token_that_vault_does_not_know_is_unauthorized(
    real_vault: VaultServer, connect: Connect
) -> None:
    store = VaultSecretStore(connect(real_vault.address))
    with pytest.raises(UnauthorizedError):
        store.read("secret/login/a")


def test_a_token_file_that_an_agent_rewrote_is_read_again_after_a_rejection(
    real_vault: VaultServer, root: hvac.Client, policy: str, connect: Connect, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text(a_token(root, policy))
    auth = TokenLogin(lambda: Secret(file.read_text()), lambda: file.stat().st_mtime_ns)
    store = VaultSecretStore(connect(real_vault.address, auth))
    assert store.read("secret/login/rewritten").version == 0
    root.auth.token.revoke(file.read_text())
    with pytest.raises(UnauthorizedError):
        store.read("secret/login/rewritten")
    file.write_text(a_token(root, policy))
    assert store.read("secret/login/rewritten").version == 0


def test_a_renewable_token_is_renewed_after_two_thirds_of_its_ttl(
    real_vault: VaultServer, root: hvac.Client, policy: str, connect: Connect
) -> None:
    token, clock = a_token(root, policy, ttl="1h", period="1h"), ManualClock()
    client = connect(real_vault.address, TokenLogin(lambda: Secret(token)), clock=clock)
    store = VaultSecretStore(client)
    store.read("secret/login/renewed")
    clock.seconds += 61
    store.read("secret/login/renewed")
    known = client._token_manager.get_token()
    assert known.grant.ttl is not None
    clock.seconds += 2300
    store.read("secret/login/renewed")
    assert client._token_manager.get_token() is known
    clock.seconds += 200
    store.read("secret/login/renewed")
    assert client._token_manager.get_token() is not known
    assert root.auth.token.lookup(token)["data"]["last_renewal_time"] > 0


def test_the_capabilities_policies_and_ttl_of_a_plain_token_are_reported(
    real_vault: VaultServer, root: hvac.Client, policy: str, connect: Connect
) -> None:
    token = a_token(root, policy, ttl="1h")
    client = connect(real_vault.address, TokenLogin(lambda: Secret(token)))
    paths = ["secret/data/login/x", "secret/metadata/login/x", "secret/data/nowhere"]
    assert client.capabilities(paths) == {
        "secret/data/login/x": frozenset({"create", "update", "read"}),
        "secret/metadata/login/x": frozenset({"read"}),
        "secret/data/nowhere": frozenset({"deny"}),
    }
    facts = client.token()
    assert facts.policies == {"default", "rotator-login"}
    assert facts.ttl is not None
    assert 3500 < facts.ttl.total_seconds() <= 3600


def test_a_token_without_the_default_policy_works_but_cannot_query_its_capabilities(
    real_vault: VaultServer, root: hvac.Client, policy: str, connect: Connect
) -> None:
    token = a_token(root, policy, no_default_policy=True)
    client = connect(real_vault.address, TokenLogin(lambda: Secret(token)))
    assert VaultSecretStore(client).read("secret/login/plain").version == 0
    with pytest.raises(UnauthorizedError, match="without lookup-self"):
        client.capabilities(["secret/data/login/x"])


# --- scripted responses ---------------------------------------------------------------------------


class Tokens:
    """A scripted Vault that tracks valid tokens, and issues one for each AppRole login."""

    def __init__(self, vault: RawVault, ttl: int = 3600) -> None:
        self.vault, self.ttl = vault, ttl
        self.valid: set[str] = set()
        self.issued = 0
        self.renewable = True
        self.renewed: int | None = None  # the TTL that a renewal grants, or None to reject it
        self.denied: tuple[str, ...] = ()
        vault.scripted = lambda request: True
        vault.respond = self.normal_reply

    def login(self) -> Reply:
        self.issued += 1
        token = f"hvs.CANARY{self.issued}"
        self.valid = {token}
        return send_response(200, {"auth": self.auth(token, self.ttl)})

    def auth(self, token: str, ttl: int) -> dict[str, Any]:
        return {"client_token": token, "lease_duration": ttl, "renewable": self.renewable}

    def normal_reply(self, recorded: RecordedRequest) -> Reply:
        if recorded.path.endswith("/login"):
            return self.login()
        if recorded.headers.get("x-vault-token") not in self.valid:
            return errors(403, *INVALID_TOKEN_ERRORS)
        if recorded.path == "auth/token/renew-self" and self.renewed is not None:
            return send_response(
                200, {"auth": self.auth(recorded.headers["x-vault-token"], self.renewed)}
            )
        if recorded.path == "auth/token/revoke-self":
            return send_response(204, b"")
        if recorded.path in self.denied:
            return errors(403, "1 error occurred:\n\t* permission denied\n\n")
        if recorded.path.startswith("secret/data/"):
            return value(1, {"a": "b"}) if recorded.method == "GET" else written(1)
        return default_reply(recorded)

    def count(self, part: str) -> int:
        return sum(part in call for call in self.vault.calls)


APPROLE = AppRoleLogin(lambda: Secret("role"), lambda: Secret("CANARYsecretid"))


@pytest.fixture
def tokens(vault: RawVault) -> Tokens:
    return Tokens(vault)


def test_many_threads_log_in_once(vault: RawVault, tokens: Tokens, connect: Connect) -> None:
    store = VaultSecretStore(connect(vault.address, APPROLE))
    in_threads(16, lambda: store.read("secret/a"))
    assert tokens.issued == 1
    tokens.valid.clear()
    in_threads(16, lambda: store.read("secret/a"))
    assert tokens.issued == 2


def test_close_revokes_tokens_from_logins_but_never_a_supplied_token(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    client = connect(vault.address, APPROLE)
    tokens.denied = ("secret/data/no",)
    with pytest.raises(RejectedError):
        VaultSecretStore(client).read("secret/no")
    client.close()
    assert (tokens.issued, tokens.count("revoke-self")) == (2, 2)
    tokens.valid = {"theirs"}
    given = connect(vault.address, TokenLogin(lambda: Secret("theirs")))
    VaultSecretStore(given).read("secret/a")
    given.close()
    assert tokens.count("revoke-self") == 2


def test_a_login_that_has_succeeded_since_is_not_blamed(vault, tokens, connect) -> None:
    store = VaultSecretStore(connect(vault.address, APPROLE, clock=ManualClock(may_sleep=True)))
    vault.respond = lambda request: errors(400, "the role is being edited")
    with pytest.raises(UnauthorizedError, match="being edited"):
        store.read("secret/a")
    vault.respond = lambda request: (
        tokens.login() if request.path.endswith("/login") else errors(403, *INVALID_TOKEN_ERRORS)
    )
    with pytest.raises(UnauthorizedError, match="rejects the token"):
        store.read("secret/a")


def test_close_does_not_wait_for_an_unresponsive_vault(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    client, ended = connect(vault.address, APPROLE, timeout=60.0), threading.Event()
    VaultSecretStore(client).read("secret/a")

    def silent(server: Loopback, connection: Any) -> None:
        ended.wait(60)

    vault.respond = lambda request: silent
    started = time.monotonic()
    client.close()
    ended.set()
    assert time.monotonic() - started < 30
    eventually(lambda: tokens.count("revoke-self") == 1, "the revocation has arrived")


def test_threads_that_wait_for_one_login_share_its_failure(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    arrived = threading.Event()

    def slow(server: Loopback, connection: Any) -> None:
        # Delay the response so that the other threads queue up behind this login.
        arrived.wait(0.5)
        errors(503, "Vault is sealed")(server, connection)

    vault.respond = lambda request: slow
    store = VaultSecretStore(connect(vault.address, APPROLE))
    results = race(lambda _: store.read("secret/a"), 8)
    assert [type(result) for result in results] == [TransientError] * 8
    assert len(vault.requests) < 8
    vault.respond = tokens.normal_reply
    assert store.read("secret/a").version == 1


def test_a_missing_capability_does_not_trigger_a_login_on_every_call(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock = ManualClock()
    store = VaultSecretStore(connect(vault.address, APPROLE, clock=clock))
    tokens.denied = ("secret/data/no",)
    for _ in range(5):
        with pytest.raises(RejectedError, match="needs read on secret/data/no"):
            store.read("secret/no")
    assert tokens.issued == 2
    clock.seconds += 11
    with pytest.raises(RejectedError):
        store.read("secret/no")
    assert tokens.issued == 3


def test_an_approle_token_is_replaced_after_two_thirds_of_its_ttl_by_one_thread(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock = ManualClock()
    store = VaultSecretStore(connect(vault.address, APPROLE, clock=clock))
    store.read("secret/a")
    clock.seconds += 2401
    in_threads(8, lambda: store.read("secret/a"))
    assert tokens.issued == 2


def test_a_token_is_renewed_in_time_for_as_long_as_it_is_renewed_in_full(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock = ManualClock()
    store = VaultSecretStore(connect(vault.address, APPROLE, clock=clock))
    store.read("secret/a")
    tokens.renewed = 3600
    for _ in range(5):
        clock.seconds += 2401
        store.read("secret/a")
    assert (tokens.issued, tokens.count("renew-self")) == (1, 5)
    # Vault rounds the TTL, and caps a renewal at the token's maximum TTL.
    tokens.renewed = 3590
    clock.seconds += 2401
    store.read("secret/a")
    assert tokens.issued == 1
    tokens.renewed = 3000
    clock.seconds += 2401
    store.read("secret/a")
    assert tokens.issued == 2


def test_a_token_that_is_not_renewable_is_replaced_without_a_renewal_attempt(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock = ManualClock()
    store = VaultSecretStore(connect(vault.address, APPROLE, clock=clock))
    tokens.renewable = False
    store.read("secret/a")
    clock.seconds += 2401
    store.read("secret/a")
    assert (tokens.issued, tokens.count("renew-self")) == (2, 0)


def test_a_token_that_no_call_uses_is_kept_alive_by_the_heartbeat(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock = ManualClock()
    client = connect(vault.address, APPROLE, clock=clock)
    tokens.renewed = 3600
    client.stay_logged_in()
    clock.seconds += 2401
    client.stay_logged_in()
    client.stay_logged_in()
    assert vault.calls == ["POST auth/approle/login", "POST auth/token/renew-self"]


@pytest.mark.parametrize(("sooner", "renews_at"), [(0.0, 2400), (0.5, 2280), (1.0, 2160)])
def test_replicas_renew_at_different_times_and_none_after_two_thirds(
    vault: RawVault,
    tokens: Tokens,
    monkeypatch: pytest.MonkeyPatch,
    sooner: float,
    renews_at: int,
) -> None:
    monkeypatch.setattr("random.uniform", lambda low, high: high - sooner * (high - low))
    clock = ManualClock()
    client = VaultClient(VaultSettings(vault.address), APPROLE, clock)
    tokens.renewed = 3600
    client.stay_logged_in()
    clock.seconds += renews_at - 1
    client.stay_logged_in()
    assert tokens.count("renew-self") == 0
    clock.seconds += 2
    client.stay_logged_in()
    assert tokens.count("renew-self") == 1
    client.close()


def test_a_rewritten_token_file_is_used_before_the_old_token_is_rejected(
    vault: RawVault, tokens: Tokens, connect: Connect, tmp_path: Path
) -> None:
    file, clock = tmp_path / "token", ManualClock()
    tokens.valid = {"old", "new"}
    file.write_text("old")

    def read() -> Secret:
        if not file.exists() or not file.read_text():
            raise UnauthorizedError("vault", "log in", "there is no token")
        return Secret(file.read_text())

    auth = TokenLogin(read, lambda: file.exists() and file.read_text())
    store = VaultSecretStore(connect(vault.address, auth, clock=clock))

    def used() -> str:
        store.read("secret/a")
        return vault.requests[-1].headers["x-vault-token"]

    assert used() == "old"
    file.write_text("new")
    assert used() == "new"
    # The file may be empty or missing between two writes. The cached token is still valid.
    file.write_text("")
    assert used() == "new"
    file.unlink()
    request_count = len(vault.requests)
    assert used() == "new"
    file.write_text("old")
    assert used() == "new"
    assert len(vault.requests) == request_count + 2
    clock.seconds += 11
    assert used() == "old"


def test_an_invalid_new_credential_does_not_prevent_token_renewal(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock, stamp = ManualClock(), ["good"]

    def secret_id() -> Secret:
        if stamp[0] == "bad":
            raise UnauthorizedError("vault", "log in", "it is empty")
        return Secret("secret")

    auth = AppRoleLogin(lambda: Secret("role"), secret_id, stamp=lambda: stamp[0])
    client = connect(vault.address, auth, clock=clock)
    tokens.renewed = 3600
    client.stay_logged_in()
    stamp[0] = "bad"
    for _ in range(1000):
        clock.seconds += 15  # one heartbeat interval, without any other call
        client.stay_logged_in()
    assert tokens.issued == 1
    assert tokens.count("renew-self") >= 4


def test_a_changed_secret_id_triggers_a_new_login(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    secret = "CANARYfirst"
    auth = AppRoleLogin(lambda: Secret("role"), lambda: Secret(secret), stamp=lambda: secret)
    store = VaultSecretStore(connect(vault.address, auth))
    store.read("secret/a")
    secret = "CANARYsecond"
    store.read("secret/a")
    store.read("secret/a")
    assert tokens.issued == 2
    logins = [request.body for request in vault.requests if request.path.endswith("/login")]
    assert [b"CANARYsecond" in body for body in logins] == [False, True]


@pytest.mark.parametrize(
    "auth",
    [
        APPROLE,
        JwtLogin("kubernetes", "r", lambda: Secret("j.w.t"), "kubernetes"),
        JwtLogin("jwt", "r", lambda: Secret("j.w.t"), "jwt"),
        CertLogin(),
    ],
)
def test_the_namespace_goes_with_a_login_as_with_every_call(
    vault: RawVault, tokens: Tokens, auth: LoginMethod
) -> None:
    settings = VaultSettings(vault.address, namespace="team-a/eu")
    client = VaultClient(settings, auth, ManualClock())
    tokens.renewed = 3600
    VaultSecretStore(client).read("secret/a")
    client.close()
    assert vault.requests[0].path.endswith("/login")
    assert {request.headers["x-vault-namespace"] for request in vault.requests} == {"team-a/eu"}


def test_a_token_that_expired_while_idle_is_replaced_before_the_next_call(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock = ManualClock()
    store = VaultSecretStore(connect(vault.address, APPROLE, clock=clock))
    store.read("secret/a")
    clock.seconds += 4000
    vault.requests.clear()
    store.read("secret/a")
    assert vault.calls == ["POST auth/approle/login", "GET secret/data/a"]


def test_the_current_token_is_used_until_it_expires_while_logins_fail(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    clock = ManualClock()
    store = VaultSecretStore(connect(vault.address, APPROLE, clock=clock))
    store.read("secret/a")
    vault.respond = lambda request: (
        errors(503, "Vault is sealed") if "login" in request.path else tokens.normal_reply(request)
    )
    clock.seconds += 2401
    assert store.read("secret/a").version == 1
    assert store.read("secret/a").version == 1
    assert tokens.count("login") == 1 + MAX_ATTEMPTS
    clock.seconds += 11
    assert store.read("secret/a").version == 1
    assert tokens.count("login") == 1 + 2 * MAX_ATTEMPTS
    clock.seconds += 2000
    with pytest.raises(TransientError, match="sealed"):
        store.read("secret/a")


@pytest.mark.parametrize(
    ("reply", "kind"),
    [
        (errors(400, "invalid role or secret ID"), UnauthorizedError),
        (errors(403, "permission denied"), UnauthorizedError),
        (errors(404, "no handler for route"), UnauthorizedError),
        (errors(429, "rate limit quota exceeded", retry_after="60"), TransientError),
        (errors(500, "internal error"), TransientError),
        (errors(503, "Vault is sealed"), TransientError),
        (page(403), TransientError),
        (page(200), TransientError),
        (hang_up(), TransientError),
        (send_response(200, {"auth": None}), TransientError),
        (send_response(200, {"auth": {"client_token": 7}}), TransientError),
        (send_response(200, {"auth": {"client_token": ""}}), TransientError),
        (send_response(307, b"", location="http://elsewhere.invalid/"), TransientError),
        (send_response(302, b"", location="http://elsewhere.invalid/"), RejectedError),
    ],
)
def test_a_login_that_fails_says_whether_it_may_succeed_later(
    vault: RawVault, tokens: Tokens, connect: Connect, reply: Reply, kind: type[Exception]
) -> None:
    vault.respond = lambda request: reply
    with pytest.raises(kind) as caught:
        VaultSecretStore(connect(vault.address, APPROLE)).read("secret/a")
    assert type(caught.value) is kind
    attempts = MAX_ATTEMPTS if getattr(caught.value, "status", None) in {307, 503} else 1
    assert vault.calls == ["POST auth/approle/login"] * attempts


def test_a_403_is_transient_if_the_token_cannot_be_looked_up(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    tokens.denied = ("secret/data/a",)
    vault.respond = lambda request: (
        errors(503, "Vault is sealed") if "lookup" in request.path else tokens.normal_reply(request)
    )
    with pytest.raises(TransientError, match="validity could not be checked"):
        VaultSecretStore(connect(vault.address, APPROLE)).read("secret/a")


def test_a_403_from_a_proxy_does_not_trigger_a_login(
    vault: RawVault, tokens: Tokens, connect: Connect
) -> None:
    store = VaultSecretStore(connect(vault.address, APPROLE))
    store.read("secret/a")
    vault.respond = lambda request: page(403)
    with pytest.raises(TransientError):
        store.read("secret/a")
    assert tokens.issued == 1


def test_the_token_goes_into_its_header_and_nowhere_else(vault: RawVault, connect: Connect) -> None:
    vault.will(written(1))
    VaultSecretStore(connect(vault.address)).write("secret/a", SecretFields({"a": "b"}), cas=0)
    for request in vault.requests:
        assert request.headers["x-vault-token"] == TOKEN
        # No compression, so that an answer's size is known before it is unpacked.
        assert request.headers["accept-encoding"] == "identity"
        others = {n: v for n, v in request.headers.items() if n != "x-vault-token"}
        assert TOKEN not in request.target + repr(others) + request.body.decode()


def in_threads(number: int, act: Callable[[], object]) -> None:
    assert [r for r in race(lambda _: act(), number) if isinstance(r, Exception)] == []
