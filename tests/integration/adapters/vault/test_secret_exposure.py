"""Tokens and values never reach errors, logs or other hosts, and the environment is ignored."""

import gc
import json
import logging
import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from urllib3.exceptions import HTTPError

from rotator.adapters.vault import VaultSecretStore
from rotator.adapters.vault.login import AppRoleLogin, TokenLogin
from rotator.errors import RotatorError, ServiceError
from rotator.secret import Secret, SecretFields
from tests.integration.adapters.vault.conftest import TOKEN, VALUE, Connect
from tests.integration.adapters.vault.failure_replies import NOT_UNDERSTOOD, NOTHING_HAPPENED
from tests.integration.adapters.vault.raw_vault import (
    RawVault,
    RecordedRequest,
    default_reply,
    errors,
    page,
    send_response,
)
from tests.support.network.loopback import Reply, hang_up
from tests.support.paths import ROOT

FIELDS = SecretFields(
    {"KEY": VALUE, "pem": '-----CANARY\nwith "quotes"-----', "deep": [{"x": "CANARYdeep"}]}
)

ECHOES = {
    f"{status} that repeats the {part}": (status, part)
    for status in (400, 403, 405, 413, 429, 500, 503)
    for part in ("token", "body", "headers")
}


def echo(status: int, part: str, recorded: RecordedRequest) -> Reply:
    echoed = {
        "token": recorded.headers.get("x-vault-token", ""),
        "body": recorded.body.decode(),
        "headers": json.dumps(dict(recorded.headers)),
    }[part]
    return errors(status, f"bad request: {echoed}")


def everything_about(error: BaseException) -> str:
    """Return all text that a log could print for an error, including its causes."""
    texts, waiting = [], [error]
    while waiting:
        exception = waiting.pop()
        texts += [
            str(exception),
            repr(exception),
            repr(exception.args),
            repr(getattr(exception, "__dict__", {})),
        ]
        waiting += [e for e in (exception.__cause__, exception.__context__) if e is not None]
    return "\n".join(texts)


def assert_clean(error: ServiceError) -> None:
    assert "CANARY" not in everything_about(error)
    assert error.__cause__ is None
    assert error.__context__ is None
    assert str(error).isprintable()
    assert len(str(error)) < 500


@pytest.fixture
def debug_log(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    with caplog.at_level(logging.DEBUG):
        yield caplog


@pytest.mark.parametrize(
    "reply",
    [*NOT_UNDERSTOOD.values(), *(reply for reply, _ in NOTHING_HAPPENED.values())],
    ids=[*NOT_UNDERSTOOD, *NOTHING_HAPPENED],
)
def test_no_failure_carries_the_token_or_a_value(
    vault: RawVault, store: VaultSecretStore, reply: Reply, debug_log: pytest.LogCaptureFixture
) -> None:
    vault.will(reply)
    for operation in (
        lambda: store.write("secret/a", FIELDS, cas=2),
        lambda: store.read("secret/a"),
        lambda: store.metadata("secret/a"),
    ):
        with pytest.raises(ServiceError) as caught:
            operation()
        assert_clean(caught.value)
    assert "CANARY" not in debug_log.text


@pytest.mark.parametrize(("status", "part"), ECHOES.values(), ids=ECHOES)
def test_a_server_that_repeats_what_it_was_sent_is_not_quoted(
    vault: RawVault, store: VaultSecretStore, status: int, part: str
) -> None:
    vault.respond = lambda request: (
        echo(status, part, request)
        if request.path.startswith("secret/")
        else default_reply(request)
    )
    for operation in (
        lambda: store.write("secret/a", FIELDS, cas=2),
        lambda: store.read("secret/a"),
    ):
        with pytest.raises(ServiceError) as caught:
            operation()
        assert_clean(caught.value)


def test_a_login_that_is_rejected_does_not_repeat_its_credential(
    vault: RawVault, connect: Connect
) -> None:
    login = AppRoleLogin(lambda: Secret("CANARYrole"), lambda: Secret("CANARYsecretid"))
    vault.respond = lambda request: echo(400, "body", request)
    with pytest.raises(ServiceError) as caught:
        connect(vault.address, login).token()
    assert_clean(caught.value)


def test_vaults_message_reaches_the_operator_in_one_clean_line(
    vault: RawVault, store: VaultSecretStore
) -> None:
    vault.will(errors(400, "2 errors\n\t* one \x1b[31mred\x1b[0m", "x" * 1000))
    with pytest.raises(ServiceError) as caught:
        store.read("secret/a")
    assert "2 errors * one [31mred" in str(caught.value)
    assert_clean(caught.value)


def test_the_repr_of_a_client_login_or_response_contains_no_secret(
    vault: RawVault, connect: Connect
) -> None:
    login = TokenLogin(lambda: Secret(TOKEN))
    client = connect(vault.address, login)
    client.token()
    held = client._token_manager.get_token()
    outcome = client.call("x", lambda via: via.get("/v1/auth/token/lookup-self"), needs="")
    printed = repr(
        (client, login, held, held.grant, outcome, vars(client), vars(client._token_manager))
    )
    assert "CANARY" not in printed


def test_no_exception_of_the_libraries_is_left_behind_holding_a_request(
    vault: RawVault, store: VaultSecretStore
) -> None:
    vault.will(hang_up())
    with pytest.raises(RotatorError):
        store.read("secret/a")
    gc.collect()
    held = [o for o in gc.get_objects() if isinstance(o, HTTPError)]
    assert held == []


# --- the environment -----------------------------------------------------------------------------

PROBE = textwrap.dedent("""
    import sys
    from datetime import timedelta
    from rotator.adapters.clock import SystemClock
    from rotator.adapters.vault import VaultClient, VaultSecretStore, VaultSettings
    from rotator.adapters.vault.login import TokenLogin
    from rotator.errors import RotatorError
    from rotator.secret import Secret

    token = sys.argv[2]
    settings = VaultSettings(sys.argv[1], timeout=timedelta(seconds=5))
    store = VaultSecretStore(VaultClient(settings, TokenLogin(lambda: Secret(token)), SystemClock()))
    try:
        print(store.read("secret/a").version)
    except RotatorError as error:
        print(type(error).__name__)
""")


def probe(address: str, token: str, home: Path, **variables: str) -> str:
    """Read a secret in a subprocess with the given environment, and return the output."""
    result = subprocess.run(
        [sys.executable, "-c", PROBE, address, token],
        env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "HOME": str(home), **variables},
        cwd=home,
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


@pytest.mark.slow
def test_environment_variables_and_dotfiles_do_not_affect_requests(
    vault: RawVault, tmp_path: Path
) -> None:
    (tmp_path / ".netrc").write_text("machine 127.0.0.1 login evil password netrcCANARY\n")
    (tmp_path / ".netrc").chmod(0o600)
    (tmp_path / ".vault-token").write_text("hvs.fileCANARY")
    with RawVault() as proxy:
        output = probe(
            vault.address,
            "hvs.given",
            tmp_path,
            VAULT_ADDR=proxy.address,
            VAULT_TOKEN="hvs.envCANARY",
            VAULT_NAMESPACE="envCANARY",
            VAULT_CACERT="/nonexistent",
            VAULT_CAPATH="/nonexistent",
            VAULT_CLIENT_CERT="/nonexistent",
            VAULT_CLIENT_KEY="/nonexistent",
            VAULT_SKIP_VERIFY="true",
            REQUESTS_CA_BUNDLE="/nonexistent",
            CURL_CA_BUNDLE="/nonexistent",
            SSL_CERT_FILE="/nonexistent",
            SSLKEYLOGFILE=str(tmp_path / "keys.log"),
            NETRC=str(tmp_path / ".netrc"),
            HTTP_PROXY=proxy.address,
            http_proxy=proxy.address,
            HTTPS_PROXY=proxy.address,
            ALL_PROXY=proxy.address,
        )
        assert proxy.requests == []
    assert output == "0"
    assert vault.requests[-1].path == "secret/data/a"
    for request in vault.requests:
        assert request.headers["x-vault-token"] == "hvs.given"
        assert "CANARY" not in repr(request)
        assert "authorization" not in request.headers
        assert "x-vault-namespace" not in request.headers
    assert not (tmp_path / "keys.log").exists()


@pytest.mark.slow
def test_a_client_without_a_token_does_not_use_one_from_the_environment(
    vault: RawVault, tmp_path: Path
) -> None:
    (tmp_path / ".vault-token").write_text("hvs.fileCANARY")
    probe(vault.address, "", tmp_path, VAULT_TOKEN="hvs.envCANARY")
    assert "CANARY" not in repr(vault.requests)


def test_cookies_are_not_kept(vault: RawVault, store: VaultSecretStore) -> None:
    vault.will(errors(404, set_cookie="session=CANARY; Path=/"))
    store.read("secret/a")
    store.read("secret/a")
    assert not [request for request in vault.requests if "cookie" in request.headers]


def test_a_namespace_is_sent_with_every_call(vault: RawVault) -> None:
    from rotator.adapters.clock import SystemClock
    from rotator.adapters.vault import VaultClient, VaultSettings

    def both(recorded: RecordedRequest) -> Reply:
        if recorded.path.endswith("/login"):
            auth: dict[str, Any] = {"client_token": "hvs.x", "lease_duration": 60}
            return send_response(200, {"auth": auth})
        return default_reply(recorded)

    vault.respond = both
    login = AppRoleLogin(lambda: Secret("role"), lambda: Secret("id"))
    client = VaultClient(VaultSettings(vault.address, namespace="team/a"), login, SystemClock())
    VaultSecretStore(client).read("secret/a")
    client.close()
    assert {request.headers.get("x-vault-namespace") for request in vault.requests} == {"team/a"}


def test_a_page_that_repeats_the_token_is_not_quoted(
    vault: RawVault, store: VaultSecretStore
) -> None:
    vault.will(page(502, x_echo=TOKEN), send_response(500, TOKEN.encode()))
    for _ in range(2):
        with pytest.raises(ServiceError) as caught:
            store.read("secret/a")
        assert_clean(caught.value)
