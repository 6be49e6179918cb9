"""``rotator init`` uses the settings of the `vault` and `bao` commands, or names the one that it cannot."""

import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import Result

from rotator.config import SecretSource, load
from rotator.sandbox.server import Sandbox
from tests.integration.cli.init.newcomer import Newcomer
from tests.support.network.loopback import CERTIFICATE
from tests.support.network.obstacles import Proxy, Tls

CLOSED_PORT = "http://127.0.0.1:1"


@pytest.fixture(scope="module")
def shared_sandbox() -> Iterator[Sandbox]:
    with Sandbox(seed=7) as running:
        yield running


@pytest.fixture
def user(tmp_path: Path, shared_sandbox: Sandbox) -> Newcomer:
    return Newcomer(tmp_path, shared_sandbox)


def output(result: Result) -> str:
    return " ".join(result.output.split())


def test_the_variables_of_bao_are_used(user: Newcomer) -> None:
    bao = {"VAULT_ADDR": None, "VAULT_TOKEN": "other", "BAO_TOKEN": user.sandbox.vault_token}
    result = user.call("--yes", **bao, BAO_ADDR=user.sandbox.vault_url, BAO_NAMESPACE="team-a")
    assert result.exit_code == 0, result.output
    assert load(user.file).vault.namespace == "team-a"
    assert user.rotator("plan", **bao).exit_code == 0


def test_the_token_of_one_server_is_not_sent_to_the_other(user: Newcomer) -> None:
    result = user.call("--yes", VAULT_TOKEN=None, BAO_ADDR=CLOSED_PORT, BAO_TOKEN="of bao")
    assert result.exit_code == 2
    assert "name different servers" in output(result)
    assert "set VAULT_TOKEN" in output(result)


def test_the_address_of_an_agent_takes_precedence(user: Newcomer) -> None:
    agent = user.sandbox.vault_url
    assert user.call("--yes", VAULT_ADDR=CLOSED_PORT, VAULT_AGENT_ADDR=agent).exit_code == 0
    assert load(user.file).vault.address == agent


def test_tls_and_proxy_settings_are_used_and_written(user: Newcomer) -> None:
    authorities = user.folder / "authorities"
    authorities.mkdir()
    shutil.copy(CERTIFICATE, authorities / "any-name.pem")
    (authorities / "README").write_text("not a certificate")
    with Tls(user.sandbox.vault_url) as server, Proxy(server._listener.getsockname()) as proxy:
        server._context.verify_mode = ssl.CERT_REQUIRED
        server._context.load_verify_locations(CERTIFICATE)
        url = f"http://me:p%40ss@{proxy.host_and_port}"
        result = user.call(
            "--yes",
            VAULT_ADDR="https://localhost:1",  # only the proxy knows where the server is
            VAULT_CAPATH=str(authorities),
            VAULT_CLIENT_CERT=str(CERTIFICATE),
            VAULT_CLIENT_KEY=str(CERTIFICATE),
            VAULT_TLS_SERVER_NAME="127.0.0.1",
            VAULT_PROXY_ADDR=url,
        )
        assert result.exit_code == 0, result.output
        assert user.rotator("plan", VAULT_PROXY_ADDR=url).exit_code == 0
    assert load(user.file).vault.proxy == SecretSource(env="VAULT_PROXY_ADDR")
    assert "p%40ss" not in user.file.read_text() + result.output


def test_tls_errors_name_the_variable_that_fixes_them(user: Newcomer) -> None:
    with Tls(user.sandbox.vault_url) as server:
        address = f"https://{server.host_and_port}".replace("127.0.0.1", "localhost")
        user.environment["VAULT_ADDR"] = address
        result = user.call("--yes", VAULT_SKIP_VERIFY="true")
        assert result.exit_code == 1
        assert "VAULT_SKIP_VERIFY is not supported" in output(result)
        assert "or set VAULT_CACERT" in output(result)
        assert "VAULT_CACERT: /missing.pem" in output(user.call(VAULT_CACERT="/missing.pem"))
        user.environment["VAULT_CACERT"] = str(CERTIFICATE)
        result = user.call("--yes", VAULT_TLS_SERVER_NAME="other.example.com")
        assert "set VAULT_TLS_SERVER_NAME to the name in the certificate" in output(result)
        assert user.call("--yes", VAULT_TLS_SERVER_NAME="127.0.0.1").exit_code == 0
        assert user.rotator("plan").exit_code == 0
    assert load(user.file).vault.tls_server_name == "127.0.0.1"


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"VAULT_AGENT_ADDR": "unix:///missing.sock"}, "VAULT_AGENT_ADDR is a Unix socket"),
        ({"VAULT_AGENT_ADDR": CLOSED_PORT}, "VAULT_AGENT_ADDR without a token is not supported"),
        ({"BAO_CACERT_BYTES": "PEM"}, "BAO_CACERT_BYTES is not supported"),
        ({"VAULT_HTTP_PROXY": CLOSED_PORT}, "VAULT_HTTP_PROXY is not supported with an http://"),
        ({"VAULT_ADDR": "https://127.0.0.1:1", "HTTPS_PROXY": CLOSED_PORT}, "set VAULT_PROXY_ADDR"),
    ],
)
def test_an_unsupported_setting_is_named(
    user: Newcomer, variables: dict[str, str], message: str
) -> None:
    token = "unused" if "socket" in message else None
    result = user.call("--yes", VAULT_TOKEN=token, **variables)
    assert result.exit_code == 2
    assert message in output(result)


def test_a_token_helper_is_named_with_the_command_that_exports_its_token(user: Newcomer) -> None:
    (user.folder / ".vault").write_text('token_helper = "/usr/local/bin/keychain-helper"\n')
    result = user.call("--yes", VAULT_TOKEN=None)
    assert result.exit_code == 2
    assert 'export VAULT_TOKEN="$(vault print token)"' in output(result)
    assert "helper" not in output(user.call("--yes")).replace(str(user.folder), "")


def test_an_expired_login_names_the_file_and_no_variable_that_is_ignored(user: Newcomer) -> None:
    file, token = user.folder / ".vault-token", user.sandbox.vault.add_token()
    file.write_text(token)
    user.environment["VAULT_TOKEN"] = None
    assert user.call("--yes").exit_code == 0
    user.sandbox.vault.revoke(token)
    status = user.rotator("status")
    user.file.unlink()
    for result in (status, user.call("--yes")):
        assert result.exit_code == 1
        assert f"{file}: run `vault login`" in output(result)
        assert "VAULT_TOKEN" not in result.output
