"""rotator's web server with an application that echoes requests, and a raw client."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast
from unittest.mock import patch

from rotator.web.app import WebApp, WebRequest, WebResponse
from rotator.web.server import open_listener, run_server_thread

Address = tuple[str, int]

BIG_RESPONSE_LINES = 4_000_000
"""A number of lines that exceeds any socket's buffers."""


class Echo:
    """Responds with the request."""

    def respond(self, request: WebRequest) -> WebResponse:
        message = f"{request.method} {request.path} {request.query} {request.host}\n"
        return WebResponse(
            200, message.encode() * (BIG_RESPONSE_LINES if request.path == "/big" else 1)
        )


@contextmanager
def serving(
    max_seconds: float = 15.0, max_connections: int = 64, host: str = "127.0.0.1", port: int = 0
) -> Iterator[Address]:
    listener = open_listener(host, port)
    address = listener.getsockname()[:2]
    limits = patch.multiple(
        "rotator.web.server", MAX_CONNECTION_SECONDS=max_seconds, MAX_CONNECTIONS=max_connections
    )
    with listener, limits, run_server_thread(cast("WebApp", Echo()), listener):
        yield address


def connected(address: Address) -> socket.socket:
    return socket.create_connection(address, timeout=60)


def read_until_closed(connection: socket.socket) -> bytes:
    """Read until the peer closes or resets the connection."""
    parts = []
    try:
        while part := connection.recv(65536):
            parts.append(part)
    except ConnectionResetError:
        pass
    return b"".join(parts)


def send_request(server: Address, request: bytes) -> bytes:
    with connected(server) as connection:
        connection.sendall(request)
        return read_until_closed(connection)
