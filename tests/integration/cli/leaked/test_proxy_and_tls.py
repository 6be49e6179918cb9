"""Leak response in corporate networks: unresponsive addresses, private CAs and proxies."""

import subprocess
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from tests.integration.cli.leaked.harness import works
from tests.support.network.loopback import CERTIFICATE
from tests.support.network.obstacles import Proxy, Tls, silent
from tests.support.stand import Stand

TWO_ADDRESSES = """\
import socket
look_up = socket.getaddrinfo
def two(host, *rest, **more):
    places = ("127.0.0.2", "127.0.0.1") if host == "two.test" else (host,)
    return [each for place in places for each in look_up(place, *rest, **more)]
socket.getaddrinfo = two
"""


def add(stand: Stand, lines: str) -> None:
    """Add settings to both the `[openrouter]` and the `[vault]` table."""
    text = stand.path.read_text()
    for table in ("[openrouter]\n", "[vault]\n"):
        text = text.replace(table, table + lines)
    stand.path.write_text(text)


def stop(stand: Stand, leaked_key: str, prelude: str = "") -> subprocess.CompletedProcess[str]:
    process = stand.start("leaked", "--yes", prelude=prelude)
    out, err = process.communicate(leaked_key, timeout=240)
    return subprocess.CompletedProcess("leaked", process.returncode, out, err)


@pytest.fixture
def leaked_key(stand: Stand) -> str:
    assert stand.call("run", "--once").exit_code == 0
    return stand.value()


@pytest.fixture
def behind_tls(stand: Stand, leaked_key: str) -> Iterator[tuple[Tls, Tls]]:
    del leaked_key  # Requested only so that the key is created first.
    box = stand.sandbox
    with Tls(box.openrouter_url) as openrouter, Tls(box.vault_url) as vault:
        stand.write(
            openrouter=f"https://{openrouter.host_and_port}/api/v1",
            vault=f"https://{vault.host_and_port}",
        )
        yield openrouter, vault


def test_a_leaked_key_is_stopped_if_the_first_address_of_both_services_is_unresponsive(
    stand: Stand, leaked_key: str
) -> None:
    box = stand.sandbox
    ports = [urlsplit(url).port or 0 for url in (box.openrouter_url, box.vault_url)]
    stand.write(
        openrouter=f"http://two.test:{ports[0]}/api/v1", vault=f"http://two.test:{ports[1]}"
    )
    add(stand, "insecure = true\n")
    with silent("127.0.0.2", ports[0]), silent("127.0.0.2", ports[1]):
        result = stop(stand, leaked_key, TWO_ADDRESSES)
    assert result.returncode == 0, result.stderr
    assert not works(stand, leaked_key)
    assert works(stand, stand.value())


@pytest.mark.slow
def test_a_leaked_key_is_stopped_once_the_private_ca_is_configured(
    stand: Stand, leaked_key: str, behind_tls: tuple[Tls, Tls]
) -> None:
    refused = stop(stand, leaked_key)
    assert refused.returncode == 1
    assert "certificate verification failed" in refused.stderr
    assert works(stand, leaked_key)
    add(stand, f'ca_cert = "{CERTIFICATE}"\n')
    result = stop(stand, leaked_key)
    assert result.returncode == 0, result.stderr
    assert not works(stand, leaked_key)


@pytest.mark.slow
def test_a_leaked_key_is_stopped_once_the_proxy_password_is_correct(
    stand: Stand, leaked_key: str, behind_tls: tuple[Tls, Tls]
) -> None:
    openrouter, vault = (proxy.host_and_port.rpartition(":") for proxy in behind_tls)
    with (
        Proxy(("127.0.0.1", int(openrouter[2]))) as openrouter_proxy,
        Proxy(("127.0.0.1", int(vault[2]))) as two,
    ):
        add(stand, f'ca_cert = "{CERTIFICATE}"\nproxy = {{ env = "PROXY" }}\n')
        text = stand.path.read_text()
        stand.path.write_text('"VAULT_WAY"'.join(text.rsplit('"PROXY"', 1)))
        for login, stopped in (("me:wrong", False), ("me:p%40ss", True)):
            stand.environment["PROXY"] = f"http://{login}@{openrouter_proxy.host_and_port}"
            stand.environment["VAULT_WAY"] = f"http://{login}@{two.host_and_port}"
            result = stop(stand, leaked_key)
            assert ("the proxy returned HTTP 407" in result.stderr) is not stopped, result.stderr
            assert works(stand, leaked_key) is not stopped


@pytest.mark.emergency_timeout
def test_a_leaked_key_is_stopped_without_waiting_long_for_an_unresponsive_vault(stand, leaked_key):
    port = urlsplit(stand.sandbox.vault_url).port
    stand.write(vault=f"http://127.0.0.2:{port}", timeout="30s")
    with silent("127.0.0.2", port):
        result = stop(stand, leaked_key)
    assert "within 2 s" in result.stderr
    assert not works(stand, leaked_key)
