"""`TcpProxy` forwards, cuts, resets and stalls connections as the chaos tests require."""

import contextlib
import socket
import threading
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from tests.chaos.tcp_proxy import LinkState, TcpProxy


class Server:
    """An echo server that first sends its name to each client."""

    def __init__(self, name: bytes) -> None:
        self._name = name
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.received = threading.Event()
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def address(self) -> tuple[str, int]:
        host, port = self._listener.getsockname()
        return host, port

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._echo, args=(connection,), daemon=True).start()

    def _echo(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.sendall(self._name)
            while data := connection.recv(100):
                self.received.set()
                connection.sendall(data)

    def close(self) -> None:
        self._listener.close()


@pytest.fixture
def server() -> Iterator[Server]:
    with contextlib.closing(Server(b"one")) as running:
        yield running


def connected(proxy: TcpProxy) -> socket.socket:
    parts = urlsplit(proxy.url)
    return socket.create_connection((parts.hostname or "", parts.port or 0), timeout=30)


def test_an_open_proxy_forwards_data_in_both_directions(server: Server) -> None:
    with TcpProxy(lambda: [server.address]) as proxy, connected(proxy) as client:
        assert client.recv(100) == b"one"
        client.sendall(b"hello")
        assert client.recv(100) == b"hello"


def test_the_proxy_skips_a_server_that_refuses_connections(server: Server) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        closed_address = taken.getsockname()
    with TcpProxy(lambda: [closed_address, server.address]) as proxy:
        for _ in range(8):
            with connected(proxy) as client:
                assert client.recv(100) == b"one"


def test_a_proxy_without_servers_closes_the_connection() -> None:
    with TcpProxy(list) as proxy:
        assert _is_rejected(proxy)


@pytest.mark.parametrize("state", [LinkState.CUT, LinkState.RESET])
def test_a_cut_proxy_closes_old_and_new_connections_until_it_is_reopened(
    server: Server, state: LinkState
) -> None:
    with TcpProxy(lambda: [server.address]) as proxy:
        with connected(proxy) as client:
            assert client.recv(100) == b"one"
            proxy.set(state)
            assert _is_closed(client)
        assert _is_rejected(proxy)
        proxy.set(LinkState.OPEN)
        with connected(proxy) as client:
            assert client.recv(100) == b"one"


def test_the_client_sees_a_connection_reset(server: Server) -> None:
    with TcpProxy(lambda: [server.address]) as proxy, connected(proxy) as client:
        assert client.recv(100) == b"one"
        proxy.set(LinkState.RESET)
        with pytest.raises(ConnectionResetError):
            client.recv(100)


def test_data_sent_during_a_stall_arrives_even_if_the_client_has_disconnected(
    server: Server,
) -> None:
    with TcpProxy(lambda: [server.address]) as proxy:
        with connected(proxy) as client:
            assert client.recv(100) == b"one"
            proxy.set(LinkState.STALLED)
            client.sendall(b"late")
        assert not server.received.is_set()
        proxy.set(LinkState.OPEN)
        assert server.received.wait(30)


def _is_rejected(proxy: TcpProxy) -> bool:
    """Return whether a new connection is closed immediately, or reset while it is being made."""
    try:
        with connected(proxy) as client:
            return client.recv(100) == b""
    except ConnectionResetError:
        return True


def _is_closed(client: socket.socket) -> bool:
    try:
        return client.recv(100) == b""
    except ConnectionResetError:
        return True
