"""The sandbox server: ports, start and stop, and the control API for other processes."""

import http.client
import json
import socket
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import pytest

from rotator.sandbox.server import Sandbox
from tests.support.clock import ManualClock


def call(url: str, method: str, path: str, body: Any = None) -> tuple[int, Any]:
    address = urlsplit(url)
    connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=60)
    connection.request(method, path, None if body is None else json.dumps(body))
    response = connection.getresponse()
    value = json.loads(response.read())
    connection.close()
    return response.status, value


def test_the_requested_ports_are_used_and_are_free_again_after_the_stop() -> None:
    with Sandbox() as first:
        ports = [urlsplit(url).port or 0 for url in (first.openrouter_url, first.vault_url)]
        with pytest.raises(OSError, match="in use"):
            Sandbox(vault_port=ports[1])
    with Sandbox(openrouter_port=ports[0], vault_port=ports[1]) as second:
        assert second.openrouter_url == f"http://127.0.0.1:{ports[0]}/api/v1"
        assert call(second.vault_url, "GET", "/v1/sys/health")[0] == 200


def test_a_stop_closes_open_connections() -> None:
    with Sandbox() as sandbox:
        address = ("127.0.0.1", urlsplit(sandbox.openrouter_url).port or 0)
        kept = socket.create_connection(address, 10)
        kept.sendall(b"GET /api/v1/key HTTP/1.1\r\nHost: sandbox\r\n\r\n")
        assert b"401" in kept.recv(65536)
    while kept.recv(65536):
        pass
    kept.close()
    with pytest.raises(OSError, match="refused"):
        socket.create_connection(address, 10)


def test_other_processes_set_faults_and_see_every_key(sandbox: Sandbox) -> None:
    url = sandbox.openrouter_url
    fault = {"kind": "error", "status": 418, "count": None}
    assert call(url, "POST", "/_sandbox/faults", fault) == (200, {"id": 0})
    assert call(url, "GET", "/api/v1/key")[0] == 418
    assert call(url, "DELETE", "/_sandbox/faults")[0] == 200
    assert call(url, "GET", "/api/v1/key")[0] == 401
    assert call(url, "GET", "/_sandbox/keys") == (200, sandbox.account.all_keys())
    assert sandbox.calls.count("openrouter") == 2


def test_each_service_may_have_a_clock_of_its_own(sandbox: Sandbox, clock: ManualClock) -> None:
    sandbox.account.now = lambda: clock() - timedelta(hours=2)
    sandbox.vault.now = lambda: clock() + timedelta(hours=3)
    created = sandbox.account.create_key(f"Bearer {sandbox.management_key}", {"name": "x"})
    assert created["data"]["created_at"].startswith("2026-03-04T10:00:00")
    assert sandbox.vault.write("a", {})["created_time"].startswith("2026-03-04T15:00:00")
    for url, hour in ((sandbox.openrouter_url, 10), (sandbox.vault_url, 15)):
        connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=60)
        connection.request("GET", "/")
        date = connection.getresponse().getheader("date")
        assert date == f"Wed, 04 Mar 2026 {hour}:00:00 GMT"
        connection.close()


def test_an_unknown_route_or_method_gets_an_error_in_the_api_s_format(sandbox: Sandbox) -> None:
    for method, path, status in (
        ("GET", "/api/v1/models", 404),
        ("PUT", "/api/v1/keys", 405),
        ("GET", "/elsewhere", 404),
    ):
        got, body = call(sandbox.openrouter_url, method, path)
        assert (got, body["error"]["code"]) == (status, status)
