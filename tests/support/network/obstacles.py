"""Network obstacles on loopback: a proxy, a private CA, a silent port and a closed port."""

import select
import socket
import ssl
import threading
from base64 import b64encode
from contextlib import ExitStack, suppress
from urllib.parse import urlsplit

from tests.support.network.loopback import CERTIFICATE, Loopback, head, read_message


def silent(host: str, port: int) -> ExitStack:
    """Listen with a full backlog, so that new connection attempts hang."""
    kept = ExitStack()
    listener = kept.enter_context(socket.socket())
    listener.bind((host, port))
    listener.listen(0)
    for _ in range(4):
        waiting = kept.enter_context(socket.socket())
        waiting.setblocking(False)
        waiting.connect_ex(listener.getsockname())
    return kept


class Proxy(Loopback):
    """A proxy that requires a password, and forwards every connection to one server."""

    def __init__(self, target: tuple[str, int]) -> None:
        super().__init__()
        self.target = target

    def serve(self, connection: socket.socket) -> None:
        with connection:
            message = read_message(connection)
            assert message is not None
            assert message.method == "CONNECT"
            word = b64encode(b"me:p@ss").decode()
            if message.headers.get("proxy-authorization") != f"Basic {word}":
                connection.sendall(head(407, {"Proxy-Authenticate": "Basic"}))
                return
            connection.sendall(head(200, {}))
            with socket.create_connection(self.target) as far:
                back = threading.Thread(target=copy, args=(far, connection))
                back.start()
                copy(connection, far)
                back.join()


def copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


class Tls(Loopback):
    """Adds TLS to a server, with a certificate that is not trusted by default."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self._port = urlsplit(url).port
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(CERTIFICATE)

    def serve(self, connection: socket.socket) -> None:
        near = self._context.wrap_socket(connection, server_side=True)
        with near, socket.create_connection(("127.0.0.1", self._port)) as far:
            while True:
                ready = [near] if near.pending() else select.select([near, far], [], [])[0]
                for sock in ready:
                    if not (data := sock.recv(65536)):
                        return
                    (far if sock is near else near).sendall(data)


def closed_port() -> int:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port: int = taken.getsockname()[1]
        return port
