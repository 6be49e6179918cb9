"""Vault behind a gateway that demands a header."""

import json

import pytest

from tests.integration.cli.init.newcomer import Newcomer
from tests.support.network.proxy import Proxy, Response

VALUE = "gateway-secret-1"


class Gateway:
    def __init__(self, proxy):
        self.url = proxy.url
        self.wanted = f"Bearer {VALUE}"
        self.response = None
        proxy.meddle = self.handle

    def handle(self, request, forward):
        if request.headers.get("x-access") != self.wanted:
            return Response(302, {"Location": "http://127.0.0.1:1/login"}, b"")
        return self.response or forward()


@pytest.fixture
def gateway(stand):
    with Proxy(stand.sandbox.vault_url) as proxy:
        yield Gateway(proxy)


@pytest.fixture
def user(stand, gateway):
    """Return a user who has run `init` through the gateway."""
    user = Newcomer(stand.folder, stand.sandbox, gateway.url)
    user.environment["VAULT_HEADERS"] = json.dumps({"X-Access": gateway.wanted})
    stand.put(stand.make_key(), "shop")
    result = user.call("--yes")
    assert result.exit_code == 0, result.output
    return user


def test_init_keeps_a_reference_that_generated_configurations_carry(user):
    assert user.rotator("rotate", "--all", "--yes").exit_code == 0
    assert 'headers = { env = "VAULT_HEADERS" }' in user.file.read_text()
    service = user.rotator("generate", "service-config").stdout
    assert 'headers = { credential = "' in service
    assert VALUE not in service + user.file.read_text()


def test_a_renewed_file_takes_effect_and_a_wrong_value_names_the_setting(user, gateway):
    file = user.folder / "headers"
    file.touch(0o600)
    file.write_text(json.dumps({"X-Access": gateway.wanted}, indent=2) + "\r\n")
    user.file.write_text(user.file.read_text().replace('env = "VAULT_HEADERS"', f'file = "{file}"'))
    assert user.rotator("run", "--once").exit_code == 0
    gateway.wanted = "renewed-value"
    assert "set or correct vault.headers" in " ".join(user.rotator("status").output.split())
    file.write_text(json.dumps({"X-Access": gateway.wanted}))
    assert user.rotator("status").exit_code == 0


@pytest.mark.parametrize("status", [401, 403])
def test_a_gateway_s_refusal_names_the_setting(user, gateway, status):
    gateway.response = Response(status, {"Content-Type": "text/html"}, b"<h1>No access</h1>")
    assert "set or correct vault.headers" in " ".join(user.rotator("status").output.split())


def test_an_error_that_repeats_a_value_does_not_show_it(user, gateway):
    gateway.response = Response(400, {}, json.dumps({"errors": [f"bad {VALUE}"]}).encode())
    result = user.rotator("status")
    assert (result.exit_code, VALUE in result.output) == (1, False)


@pytest.mark.parametrize(
    "headers",
    [{"x-vault-token": VALUE}, {"Host": VALUE}, {"A": f"{VALUE}\r\nB: c"}, {"A": [VALUE]}, [VALUE]],
    ids=["Vault's own", "Host", "line break", "list value", "list"],
)
def test_unsafe_headers_are_refused_without_being_shown(user, headers):
    result = user.rotator("status", VAULT_HEADERS=json.dumps(headers))
    assert (result.exit_code, VALUE in result.output) == (2, False)
    assert "vault.headers" in result.output
