"""The server over real sockets: limits, slow clients, an address in use."""

import socket
import threading
from contextlib import suppress

import pytest

from rotator.errors import AddressUnavailableError
from rotator.web.server import open_listener
from tests.support.network.echo_server import (
    BIG_RESPONSE_LINES,
    connected,
    read_until_closed,
    send_request,
    serving,
)


def test_a_request_gets_a_response_and_the_connection_is_closed() -> None:
    with serving() as server:
        response = send_request(server, b"GET /a%20b?c=d HTTP/1.1\r\nHost: x:1\r\n\r\n")
    head, _, body = response.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 OK")
    assert b"connection: close" in head
    assert b"server:" not in head.lower()
    assert body == b"GET /a b c=d x:1\n"


def test_a_head_request_gets_a_response_without_a_body() -> None:
    with serving() as server:
        response = send_request(server, b"HEAD / HTTP/1.1\r\nHost: x\r\n\r\n")
    assert response.endswith(b"\r\n\r\n")
    assert b"content-length: " in response


def test_duplicate_host_headers_are_treated_as_no_host() -> None:
    with serving() as server:
        response = send_request(server, b"GET / HTTP/1.1\r\nHost: localhost\r\nHost: evil\r\n\r\n")
    assert b"localhost" not in response


@pytest.mark.parametrize(
    "request_bytes",
    [b"\x16\x03\x01\x02\x00\x01\x00", b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * 20000, b"nonsense\r\n\r\n"],
    ids=["tls", "headers without an end", "nonsense"],
)  # fmt: skip
def test_a_malformed_request_is_rejected_and_other_clients_are_served(request_bytes: bytes) -> None:
    with serving(max_seconds=4.0) as server:
        with connected(server) as connection:
            with suppress(OSError):
                connection.sendall(request_bytes)
            assert b"200 OK" not in read_until_closed(connection)
        assert b"200 OK" in send_request(server, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")


def test_a_silent_client_is_disconnected_at_the_timeout() -> None:
    with serving(max_seconds=0.2) as server, connected(server) as silent:
        assert read_until_closed(silent) == b""


def test_a_client_that_does_not_read_is_disconnected_at_the_timeout() -> None:
    with serving(max_seconds=1.0) as server, connected(server) as slow:
        slow.sendall(b"GET /big HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"200 OK" in send_request(server, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert slow.recv(1, socket.MSG_PEEK)
        threading.Event().wait(1.2)
        slow.settimeout(30)
        assert len(read_until_closed(slow)) < BIG_RESPONSE_LINES * len("GET /big  x\n")


def test_idle_connections_do_not_lock_out_new_clients() -> None:
    with serving(max_seconds=60.0, max_connections=4) as server:
        idle = [connected(server) for _ in range(12)]
        assert b"200 OK" in send_request(server, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert read_until_closed(idle[0]) == b""
        for connection in idle:
            connection.close()


def test_a_stop_closes_what_is_open_and_the_port_can_be_taken_again() -> None:
    with serving() as server:
        idle = connected(server)
        assert b"200 OK" in send_request(server, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    assert read_until_closed(idle) == b""
    idle.close()
    with serving(host=server[0], port=server[1]) as again:
        assert again == server


def test_an_address_in_use_raises_an_error_that_names_the_setting() -> None:
    with serving() as server:
        host, port = server
        with pytest.raises(AddressUnavailableError, match=rf"http\.listen.*{host}:{port}.*in use"):
            open_listener(host, port)


@pytest.mark.parametrize("host", ["203.0.113.7", "no-such-host.invalid"])
def test_an_address_that_is_not_local_cannot_be_listened_on(host: str) -> None:
    with pytest.raises(AddressUnavailableError, match="cannot listen on"):
        open_listener(host, 0)
