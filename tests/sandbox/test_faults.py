"""Every kind of fault, observed with raw sockets because a client library would hide details."""

from __future__ import annotations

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


class Wire:
    """One raw connection to the OpenRouter API of a sandbox."""

    def __init__(self, sandbox: Sandbox, timeout: float = 10.0) -> None:
        address = urlsplit(sandbox.openrouter_url)
        assert address.hostname is not None
        self.sandbox = sandbox
        self.socket = socket.create_connection((address.hostname, address.port or 0), timeout)
        self.pieces: list[bytes] = []

    def send(self, method: str, path: str, body: Any = None) -> None:
        payload = b"" if body is None else json.dumps(body).encode()
        head = (
            f"{method} /api/v1{path} HTTP/1.1\r\nHost: sandbox\r\n"
            f"Authorization: Bearer {self.sandbox.management_key}\r\n"
            f"Content-Length: {len(payload)}\r\n\r\n"
        )
        self.socket.sendall(head.encode() + payload)

    def read_to_end(self) -> bytes:
        """Return everything until the server closes; ConnectionResetError where it resets."""
        while piece := self.socket.recv(65536):
            self.pieces.append(piece)
        return b"".join(self.pieces)

    def read_answer(self) -> tuple[int, dict[str, str], bytes]:
        """Return status, headers and the whole body of one answer."""
        response = http.client.HTTPResponse(self.socket)
        response.begin()
        return response.status, {k.lower(): v for k, v in response.getheaders()}, response.read()


@pytest.fixture
def wire(sandbox: Sandbox) -> Any:
    opened = Wire(sandbox)
    yield opened
    opened.socket.close()


def names(sandbox: Sandbox) -> list[str]:
    """The names of the keys that were ever made by a call."""
    return [key["name"] for key in sandbox.account.all_keys() if not key["management"]]


def on_create(kind: FaultKind, **fields: Any) -> Fault:
    """A fault that strikes the next creation of a key."""
    return Fault(kind=kind, path="/api/v1/keys", method="POST", api="openrouter", **fields)


def wait_until(holds: Callable[[], bool]) -> None:
    """Return once something holds that another thread is about to make so."""
    end = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.005)


@pytest.mark.parametrize(("effect", "made"), [(False, []), (True, ["x"])])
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
    wire: Wire,
    kind: FaultKind,
    status: int,
    header: tuple[str, str] | None,
    body: bytes,
    effect: bool,
    made: list[str],
) -> None:
    sent = 502 if kind is FaultKind.HTML else 503
    sandbox.faults.add(on_create(kind, status=sent, retry_after=7, effect=effect))
    wire.send("POST", "/keys", {"name": "x"})
    got, headers, text = wire.read_answer()

    assert got == status
    assert text.startswith(body)
    assert b"sk-or-v1-" not in text
    assert header is None or headers[header[0]] == header[1]
    assert names(sandbox) == made
    wire.send("POST", "/keys", {"name": "y"})  # the connection lives, the fault is spent
    assert wire.read_answer()[0] == 201


def test_an_error_may_have_a_body_of_its_own(sandbox: Sandbox, wire: Wire) -> None:
    sandbox.faults.add(on_create(FaultKind.ERROR, status=400, body="not json"))
    wire.send("POST", "/keys", {"name": "x"})
    assert wire.read_answer()[::2] == (400, b"not json")


@pytest.mark.parametrize(("effect", "made"), [(False, []), (True, ["x"])])
def test_a_cut_closes_the_connection_without_sending_a_byte(
    sandbox: Sandbox, wire: Wire, effect: bool, made: list[str]
) -> None:
    sandbox.faults.add(on_create(FaultKind.CUT, effect=effect))
    wire.send("POST", "/keys", {"name": "x"})

    assert wire.read_to_end() == b""
    assert names(sandbox) == made


@pytest.mark.parametrize(("effect", "made"), [(False, []), (True, ["x"])])
def test_a_cut_may_be_a_reset(sandbox: Sandbox, wire: Wire, effect: bool, made: list[str]) -> None:
    sandbox.faults.add(on_create(FaultKind.CUT, reset=True, effect=effect))
    wire.send("POST", "/keys", {"name": "x"})

    with pytest.raises(ConnectionResetError):
        wire.read_to_end()
    assert names(sandbox) == made


def test_a_cut_closes_only_one_connection(sandbox: Sandbox, wire: Wire) -> None:
    sandbox.faults.add(on_create(FaultKind.CUT))
    other = Wire(sandbox)
    other.send("GET", "/keys")
    assert other.read_answer()[0] == 200
    wire.send("POST", "/keys", {"name": "x"})
    wire.read_to_end()

    other.send("GET", "/keys")
    assert other.read_answer()[0] == 200
    other.socket.close()


def test_a_truncated_response_is_shorter_than_its_content_length(
    sandbox: Sandbox, wire: Wire
) -> None:
    sandbox.faults.add(on_create(FaultKind.TRUNCATE))
    wire.send("POST", "/keys", {"name": "x"})
    with pytest.raises(http.client.IncompleteRead) as caught:
        wire.read_answer()

    assert caught.value.partial
    assert caught.value.expected
    with pytest.raises(ValueError, match=r"Expecting|Unterminated"):
        json.loads(caught.value.partial)
    assert names(sandbox) == ["x"]


@pytest.mark.parametrize(("effect", "made"), [(False, []), (True, ["x"])])
def test_latency_times_out_a_client_before_or_after_the_request_takes_effect(
    sandbox: Sandbox, effect: bool, made: list[str]
) -> None:
    sandbox.faults.add(Fault(kind=FaultKind.LATENCY, seconds=60, effect=effect))
    wire = Wire(sandbox, timeout=0.3)
    wire.send("POST", "/keys", {"name": "x"})

    with pytest.raises(TimeoutError):
        wire.read_answer()
    wait_until(lambda: names(sandbox) == made)
    wire.socket.close()


def test_a_request_can_take_effect_after_its_client_has_disconnected(sandbox: Sandbox) -> None:
    number = sandbox.faults.add(on_create(FaultKind.LATENCY, seconds=60))
    wire = Wire(sandbox)
    wire.send("POST", "/keys", {"name": "late"})
    wait_until(lambda: sandbox.faults.hits(number) == 1)
    wire.socket.close()
    assert names(sandbox) == []

    sandbox.faults.clear()
    wait_until(lambda: names(sandbox) == ["late"])


@pytest.mark.parametrize("effect", [False, True])
def test_a_delayed_request_continues_when_its_fault_is_cleared(
    sandbox: Sandbox, wire: Wire, effect: bool
) -> None:
    number = sandbox.faults.add(on_create(FaultKind.LATENCY, seconds=60, effect=effect))
    wire.send("POST", "/keys", {"name": "held"})
    wait_until(lambda: sandbox.faults.hits(number) == 1)
    sandbox.faults.clear()

    assert wire.read_answer()[0] == 201
    assert names(sandbox) == ["held"]


def test_latency_and_another_fault_apply_together(sandbox: Sandbox, wire: Wire) -> None:
    numbers = [
        sandbox.faults.add(Fault(kind=FaultKind.LATENCY, seconds=0.01)),
        sandbox.faults.add(on_create(FaultKind.ERROR, status=500, effect=True)),
    ]
    wire.send("POST", "/keys", {"name": "x"})

    assert wire.read_answer()[0] == 500
    assert [sandbox.faults.hits(number) for number in numbers] == [1, 1]
    assert names(sandbox) == ["x"]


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


# The book of faults itself.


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
    struck = [bool(faults.trigger("vault", "POST", "/v1/s/data/apps/a/b")) for _ in range(3)]

    assert struck == [True, True, False]
    assert faults.hits(number) == 2


def test_a_probabilistic_fault_hits_the_same_requests_for_the_same_seed() -> None:
    def strikes(seed: int) -> list[bool]:
        faults = Faults()
        faults.add(Fault(kind=FaultKind.CUT, count=None, probability=0.3, seed=seed))
        return [bool(faults.trigger("vault", "GET", "/")) for _ in range(1000)]

    assert strikes(1) == strikes(1)
    assert strikes(1) != strikes(2)
    assert 200 < sum(strikes(1)) < 400
