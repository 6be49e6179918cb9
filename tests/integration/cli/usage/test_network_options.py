"""``--proxy`` and ``--ca-cert``: commands behind a proxy with a password and a private CA."""

import os
import shutil
import socket
import stat
from types import SimpleNamespace

import pytest

from rotator.cli.config_lookup import find_default_config
from rotator.config import load
from tests.integration.cli.init import embedded_newcomer as newcomer
from tests.support.network.loopback import CERTIFICATE
from tests.support.network.obstacles import Proxy, Tls

user = newcomer.user
stand = newcomer.stand

STORE = ("--store", "../store", ".env")


@pytest.fixture
def office(user, monkeypatch):
    """A network in which only the proxy reaches OpenRouter."""
    for name in [name for name in os.environ if name.upper().endswith("_PROXY")]:
        monkeypatch.delenv(name)
    shutil.copy(CERTIFICATE, "ca.pem")
    with (
        Tls(user.stand.sandbox.openrouter_url) as tls,
        Proxy(("127.0.0.1", int(tls.host_and_port.rpartition(":")[2]))) as proxy,
        socket.socket() as firewall,
    ):
        firewall.bind(("127.0.0.1", 0))  # never listens, so a direct connection is refused
        url = ("--base-url", f"https://127.0.0.1:{firewall.getsockname()[1]}/api/v1")
        login = ("--proxy", f"http://me:p%40ss@{proxy.host_and_port}")
        yield SimpleNamespace(
            url=url,
            login=login,
            host=proxy.host_and_port,
            options=(*url, *login, "--ca-cert", "ca.pem"),
        )


def report_leak(user, *options):
    """Run `leaked` with the user's file as input. The command reads the descriptor itself."""
    original = os.dup(0)
    try:
        with user.env.open() as file:
            os.dup2(file.fileno(), 0)
        user.run("leaked", "--yes", *options)
    finally:
        os.dup2(original, 0)
        os.close(original)


def test_init_saves_the_options_and_keeps_the_password_private(user, office, monkeypatch):
    output = user.run("init", *STORE, *office.options)
    table = load(user.config).openrouter
    assert table.ca_cert == user.env.with_name("ca.pem")
    assert stat.S_IMODE(table.proxy.file.stat().st_mode) == 0o600
    assert "p%40ss" not in output + user.config.read_text()
    monkeypatch.chdir("/")
    user.run("rotate", "billing")


@pytest.mark.table
@pytest.mark.parametrize("setting", [None, "", 'proxy = { env = "UNSET" }  # mine\n'])
def test_add_saves_the_options_in_a_new_or_an_existing_configuration(user, office, setting):
    if setting is not None:
        user.init(".env")
        text = user.config.read_text().replace(user.stand.sandbox.openrouter_url, office.url[1])
        user.config.write_text(text.replace("[openrouter]\n", f"[openrouter]\n{setting}"))
    add = ("add", "--yes", ".env", *office.options)
    output = user.run(*add, XDG_DATA_HOME=None)
    file = find_default_config(os.environ)
    assert stat.S_IMODE(load(file).openrouter.proxy.file.stat().st_mode) == 0o600
    assert "p%40ss" not in output + file.read_text()
    assert ("# mine" in file.read_text()) is bool(setting)
    assert "Nothing was changed" in user.run(*add)
    shutil.move("ca.pem", "moved.pem")
    assert "Updated" in user.run("add", "--yes", ".env", "--ca-cert", "moved.pem")
    user.run("rotate", "billing")
    assert user.key not in user.env.read_text()


def test_a_printed_command_has_the_options_but_no_password(user, office):
    file = user.write("key.txt", user.key)
    output = user.run("init", "--store", "../store", str(file), *office.options, code=2)
    assert f"--proxy PROXY_URL --ca-cert {user.env.with_name('ca.pem')}`" in output


def test_the_options_work_without_a_configuration(user, office, instant_sleep):
    assert user.hash[:12] in user.run("keys", *office.options)
    user.run("selftest", "--yes", *office.options)
    report_leak(user, *office.options)
    assert not user.account.works(user.hash)


def test_the_options_override_a_configuration(user, office, instant_sleep):
    user.init(".env")
    text = user.config.read_text()
    user.config.write_text(text.replace(user.stand.sandbox.openrouter_url, office.url[1]))
    output = user.run("keys", code=1, https_proxy=office.login[1])
    assert (
        "https_proxy is set, but rotator ignores it: to use that proxy, set openrouter." in output
    )
    report_leak(user, *office.login, "--ca-cert", "ca.pem")
    assert not user.account.works(user.hash)


@pytest.mark.slow
def test_each_error_names_the_option_that_fixes_it(user, office, instant_sleep):
    def fail(*options, **environment):
        output = user.run("init", *STORE, *office.url, *options, code=1, **environment)
        assert "p%40ss" not in output
        assert "openrouter.proxy" not in output
        assert "openrouter.ca_cert" not in output
        return output

    proxy = office.login[1]
    assert 'ignores it: to use that proxy, add --proxy "$HTTPS_PROXY"' in fail(HTTPS_PROXY=proxy)
    assert "is set" not in fail(HTTPS_PROXY=proxy, NO_PROXY="127.0.0.1")
    assert "is set" not in fail(HTTP_PROXY=proxy)
    output = fail("--proxy", office.host, HTTPS_PROXY=proxy)
    assert "password to the URL in --proxy" in output
    assert "is set" not in output
    assert "with --ca-cert FILE" in fail(*office.login)
    assert not user.config.exists()
    assert not list(user.stand.folder.rglob("proxy"))


@pytest.mark.parametrize(
    ("option", "value", "message"),
    [
        ("--proxy", "", "is empty"),
        ("--proxy", "socks5://me:hunter2@127.0.0.1:1", "must be the URL of an HTTP proxy"),
        ("--proxy", "http://localhost:1#hunter2@127.0.0.1:1", "percent-encode"),
        ("--proxy", "http://me:hunter2@127.0.0.1:port", "must be the URL"),
        ("--proxy", "http://me:hunter2\n@127.0.0.1:1", "must be the URL"),
        ("--ca-cert", "", "is empty"),
        ("--ca-cert", "missing.pem", "missing.pem: No such file"),
        ("--ca-cert", ".env", ".env: is not a usable PEM certificate"),
        ("--ca-cert", os.devnull, "must be a regular file"),
    ],
)
def test_an_unusable_value_is_refused_before_any_request(user, option, value, message):
    output = user.init(".env", option, value, code=2)
    assert message in output
    assert "hunter2" not in output
    assert not user.config.exists()
