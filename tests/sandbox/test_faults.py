"""Every kind of fault, observed with raw sockets because a client library would hide details."""

import http.client
import json
import socket
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import pytest

from rotator.sandbox.faults import Fault, FaultKind, Faults
from rotator.sandbox.server import Sandbox


class RawConnection:
    """One raw connection to the OpenRouter API of a sandbox."""

    def __init__(self, sandbox: Sandbox, timeout: float = 10.0) -> None:
        address = urlsplit(sandbox.openrouter_url)
        assert address.hostname is not None
        self.sandbox = sandbox
        self.socket = socket.create_connection((address.hostname, address.port or 0), timeout)
        self.chunks: list[bytes] = []

    def send(self, method: str, path: str, body: Any = None) -> None:
        payload = b"" if body is None else json.dumps(body).encode()
        head = (
            f"{method} /api/v1{path} HTTP/1.1\r\nHost: sandbox\r\n"
            f"Authorization: Bearer {self.sandbox.management_key}\r\n"
            f"Content-Length: {len(payload)}\r\n\r\n"
        )
        self.socket.sendall(head.encode() + payload)

    def read_to_end(self) -> bytes:
        """Read until the server closes the connection. A reset raises `ConnectionResetError`."""
        while chunk := self.socket.recv(65536):
            self.chunks.append(chunk)
        return b"".join(self.chunks)

    def read_response(self) -> tuple[int, dict[str, str], bytes]:
        """Read one response, and return its status, headers and body."""
        response = http.client.HTTPResponse(self.socket)
        response.begin()
        return response.status, {k.lower(): v for k, v in response.getheaders()}, response.read()


@pytest.fixture
def wire(sandbox: Sandbox) -> Any:
    opened = RawConnection(sandbox)
    yield opened
    opened.socket.close()


def key_names(sandbox: Sandbox) -> list[str]:
    """Return the names of all keys except management keys, including deleted keys."""
    return [key["name"] for key in sandbox.account.all_keys() if not key["management"]]


def on_create(kind: FaultKind, **fields: Any) -> Fault:
    """Return a fault that applies to the next request to create a key."""
    return Fault(kind=kind, path="/api/v1/keys", method="POST", api="openrouter", **fields)


def wait_until(condition: Callable[[], bool]) -> None:
    """Poll until `condition` is true, for at most 30 seconds."""
    end = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.005)


@pytest.mark.parametrize(("effect", "created"), [(False, []), (True, ["x"])])
@pytest.mark.parametrize(
    ("kind", "status", "header", "body"),
    [
        (FaultKind.ERROR, 503, None, b'{"error":{"code":503'),
        (FaultKind.RATE_LIMIT, 429, ("retry-after", "7"), b'{"error":{"code":429'),
        (FaultKind.HTML, 502, ("content-type", "text/html; charset=utf-8"), b"<!DOCTYPE html>"),
    ],
)
def test_a_response_is_replaced_before_or_after_the_request_takes_effect(
    sandbox: Sandbox,
    wire: RawConnection,
    kind: FaultKind,
    status: int,
    header: tuple[str, str] | None,
    body: bytes,
    effect: bool,
    created: list[str],
) -> None:
    sent = 502 if kind is FaultKind.HTML else 503
    sandbox.faults.add(on_create(kind, status=sent, retry_after=7, effect=effect))
    wire.send("POST", "/keys", {"name": "x"})
    got, headers, text = wire.read_response()

    assert got == status
    assert text.startswith(body)
    assert b"sk-or-v1-" not in text
    assert header is None or headers[header[0]] == header[1]
    assert key_names(sandbox) == created
    wire.send("POST", "/keys", {"name": "y"})  # same connection; the fault applied only once
    assert wire.read_response()[0] == 201


def test_an_error_may_have_a_body_of_its_own(sandbox: Sandbox, wire: RawConnection) -> None:
    sandbox.faults.add(on_create(FaultKind.ERROR, status=400, body="not json"))
    wire.send("POST", "/keys", {"name": "x"})
    assert wire.read_response()[::2] == (400, b"not json")


@pytest.mark.parametrize(("effect", "created"), [(False, []), (True, ["x"])])
def test_a_cut_closes_the_connection_without_sending_a_byte(
    sandbox: Sandbox, wire: RawConnection, effect: bool, created: list[str]
) -> None:
    sandbox.faults.add(on_create(FaultKind.CUT, effect=effect))
    wire.send("POST", "/keys", {"name": "x"})

    assert wire.read_to_end() == b""
    assert key_names(sandbox) == created


@pytest.mark.parametrize(("effect", "created"), [(False, []), (True, ["x"])])
def test_a_cut_may_be_a_reset(
    sandbox: Sandbox, wire: RawConnection, effect: bool, created: list[str]
) -> None:
    sandbox.faults.add(on_create(FaultKind.CUT, reset=True, effect=effect))
    wire.send("POST", "/keys", {"name": "x"})

    with pytest.raises(ConnectionResetError):
        wire.read_to_end()
    assert key_names(sandbox) == created


def test_a_cut_closes_only_one_connection(sandbox: Sandbox, wire: RawConnection) -> None:
    sandbox.faults.add(on_create(FaultKind.CUT))
    other = RawConnection(sandbox)
    other.send("GET", "/keys")
    assert other.read_response()[0] == 200
    wire.send("POST", "/keys", {"name": "x"})
    wire.read_to_end()

    other.send("GET", "/keys")
    assert other.read_response()[0] == 200
    other.socket.close()


def test_a_truncated_response_is_shorter_than_its_content_length(
    sandbox: Sandbox, wire: RawConnection
) -> None:
    sandbox.faults.add(on_create(FaultKind.TRUNCATE))
    wire.send("POST", "/keys", {"name": "x"})
    with pytest.raises(http.client.IncompleteRead) as caught:
        wire.read_response()

    assert caught.value.partial
    assert caught.value.expected
    with pytest.raises(ValueError, match=r"Expecting|Unterminated"):
        json.loads(caught.value.partial)
    assert key_names(sandbox) == ["x"]


@pytest.mark.parametrize(("effect", "created"), [(False, []), (True, ["x"])])
def test_latency_times_out_a_client_before_or_after_the_request_takes_effect(
    sandbox: Sandbox, effect: bool, created: list[str]
) -> None:
    sandbox.faults.add(Fault(kind=FaultKind.LATENCY, seconds=60, effect=effect))
    wire = RawConnection(sandbox, timeout=0.3)
    wire.send("POST", "/keys", {"name": "x"})

    with pytest.raises(TimeoutError):
        wire.read_response()
    wait_until(lambda: key_names(sandbox) == created)
    wire.socket.close()


def test_a_request_can_take_effect_after_its_client_has_disconnected(sandbox: Sandbox) -> None:
    number = sandbox.faults.add(on_create(FaultKind.LATENCY, seconds=60))
    wire = RawConnection(sandbox)
    wire.send("POST", "/keys", {"name": "late"})
    wait_until(lambda: sandbox.faults.hits(number) == 1)
    wire.socket.close()
    assert key_names(sandbox) == []

    sandbox.faults.clear()
    wait_until(lambda: key_names(sandbox) == ["late"])


@pytest.mark.parametrize("effect", [False, True])
def test_a_delayed_request_continues_when_its_fault_is_cleared(
    sandbox: Sandbox, wire: RawConnection, effect: bool
) -> None:
    number = sandbox.faults.add(on_create(FaultKind.LATENCY, seconds=60, effect=effect))
    wire.send("POST", "/keys", {"name": "held"})
    wait_until(lambda: sandbox.faults.hits(number) == 1)
    sandbox.faults.clear()

    assert wire.read_response()[0] == 201
    assert key_names(sandbox) == ["held"]


def test_latency_and_another_fault_apply_together(sandbox: Sandbox, wire: RawConnection) -> None:
    numbers = [
        sandbox.faults.add(Fault(kind=FaultKind.LATENCY, seconds=0.01)),
        sandbox.faults.add(on_create(FaultKind.ERROR, status=500, effect=True)),
    ]
    wire.send("POST", "/keys", {"name": "x"})

    assert wire.read_response()[0] == 500
    assert [sandbox.faults.hits(number) for number in numbers] == [1, 1]
    assert key_names(sandbox) == ["x"]


def test_faults_also_apply_to_the_vault_api(sandbox: Sandbox) -> None:
    sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=500, api="vault", effect=True))
    address = urlsplit(sandbox.vault_url)
    connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=60)
    body = json.dumps({"data": {"x": "1"}})
    connection.request("POST", "/v1/secret/data/a", body, {"X-Vault-Token": sandbox.vault_token})
    response = connection.getresponse()

    assert (response.status, json.loads(response.read())) == (500, {"errors": ["injected fault"]})
    assert sandbox.vault.read("a")["data"] == {"x": "1"}
    connection.close()


# --- the fault registry, without HTTP ------------------------------------------------------------


def test_a_fault_applies_only_to_matching_requests_and_at_most_count_times() -> None:
    faults = Faults()
    number = faults.add(
        Fault(kind=FaultKind.CUT, api="vault", method="POST", path="/v1/*/data/apps/*", count=2)
    )
    for api, method, path in (
        ("openrouter", "POST", "/v1/secret/data/apps/a"),
        ("vault", "GET", "/v1/secret/data/apps/a"),
        ("vault", "POST", "/v1/secret/metadata/apps/a"),
    ):
        assert faults.trigger(api, method, path) == []
    triggered = [bool(faults.trigger("vault", "POST", "/v1/s/data/apps/a/b")) for _ in range(3)]

    assert triggered == [True, True, False]
    assert faults.hits(number) == 2


def test_a_probabilistic_fault_hits_the_same_requests_for_the_same_seed() -> None:
    def hits_for(seed: int) -> list[bool]:
        faults = Faults()
        faults.add(Fault(kind=FaultKind.CUT, count=None, probability=0.3, seed=seed))
        return [bool(faults.trigger("vault", "GET", "/")) for _ in range(1000)]

    assert hits_for(1) == hits_for(1)
    assert hits_for(1) != hits_for(2)
    assert 200 < sum(hits_for(1)) < 400
