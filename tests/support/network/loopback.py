"""Raw TCP server on loopback that sends exactly the bytes that a test specifies."""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

CERTIFICATE = Path(__file__).with_name("loopback.pem")
"""A self-signed certificate for the loopback address, with its private key."""


@dataclass(slots=True)
class Loopback:
    """Base class for a server on a free port that handles each connection in its own thread.

    Use it as a context manager.
    """

    stopping: threading.Event = field(default_factory=threading.Event)
    _listener: socket.socket = field(default_factory=socket.socket)
    _threads: list[threading.Thread] = field(default_factory=list)

    @property
    def host_and_port(self) -> str:
        host, port = self._listener.getsockname()
        return f"{host}:{port}"

    def serve(self, connection: socket.socket) -> None:
        """Handle one connection: read the request and send the response."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen(64)
        self._start_thread(self._accept)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stopping.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for thread in self._threads:
            thread.join(10)

    def _start_thread(self, target: Callable[..., None], *args: Any) -> None:
        thread = threading.Thread(target=target, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self._start_thread(self._serve_ignoring_errors, self._listener.accept()[0])

    def _serve_ignoring_errors(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            self.serve(connection)


@dataclass(frozen=True, slots=True)
class Message:
    """An HTTP request as received, with the unparsed request target and lower-case header names."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes


def read_message(connection: socket.socket) -> Message | None:
    """Read one request, or return None if the client disconnects before the end of the headers."""
    data = b""
    while b"\r\n\r\n" not in data:
        if not (chunk := connection.recv(65536)):
            return None
        data += chunk
    header_block, _, body = data.partition(b"\r\n\r\n")
    request_line, *lines = header_block.decode("latin-1").split("\r\n")
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
    while len(body) < int(headers.get("content-length", "0")):
        body += connection.recv(65536)
    method, target, _ = request_line.split(" ")
    return Message(method, target, headers, body)


class Receiver(Loopback):
    """Records each request, and responds with `status`."""

    def __init__(self, status: int = 200) -> None:
        super().__init__()
        self.status = status
        self.messages: list[Message] = []

    def serve(self, connection: socket.socket) -> None:
        with connection:
            if (message := read_message(connection)) is not None:
                self.messages.append(message)
                connection.sendall(head(self.status, {"Content-Length": "0"}))

    def url(self, scheme: str = "http") -> str:
        return f"{scheme}://{self.host_and_port}/private-token"


Reply = Callable[[Loopback, socket.socket], None]
"""A scripted response: a function that writes to the client's connection."""


def raw(data: bytes, *, reset: bool = False) -> Reply:
    """Return a reply that sends `data` and then closes, with a TCP reset if `reset` is set."""

    def send(_server: Loopback, connection: socket.socket) -> None:
        connection.sendall(data)
        if reset:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    return send


def head(status: int, headers: Mapping[str, str]) -> bytes:
    """Return the status line and the headers of an HTTP response."""
    lines = [
        f"HTTP/1.1 {status} Whatever",
        *(f"{name}: {value}" for name, value in headers.items()),
    ]
    return "\r\n".join([*lines, "", ""]).encode("latin-1")


def hang_up() -> Reply:
    """Return a reply that closes the connection without sending anything."""
    return raw(b"")


def silence() -> Reply:
    """Return a reply that sends nothing and waits until the client disconnects."""

    def wait(server: Loopback, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while not server.stopping.is_set() and connection.recv(1):
                pass

    return wait


def drip(data: bytes, then: bytes) -> Reply:
    """Return a reply that sends `data`, then repeats `then` byte by byte until disconnected."""

    def send(server: Loopback, connection: socket.socket) -> None:
        connection.sendall(data)
        bytes_sent = 0
        while not server.stopping.wait(0.005):
            connection.sendall(then[bytes_sent % len(then)].to_bytes())
            bytes_sent += 1

    return send
