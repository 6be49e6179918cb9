"""An HTTP reverse proxy for one service, which records requests and can inject faults.

Everything that reaches the server passes through the proxy, so tests count requests here. A test
can set `Proxy.meddle` to an interceptor, for example to kill a process, to respond instead of the
server, or to corrupt the server's response.
"""

import contextlib
import hashlib
import http.client
import json
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self
from urllib.parse import urlsplit

IDLE_SECONDS = 20.0
"""Seconds after which an idle connection is reopened, because servers close idle connections."""

HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding", "content-length", "host"}


def digest(text: str) -> str:
    """Return the SHA-256 hash that identifies a plaintext key."""
    return hashlib.sha256(text.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request as received, with header names in lower case."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes

    @property
    def route(self) -> str:
        """The path without its query."""
        return self.path.partition("?")[0]

    @property
    def bearer(self) -> str | None:
        """The bearer token, or None if the request has none."""
        scheme, _, token = self.headers.get("authorization", "").partition(" ")
        return token if scheme.lower() == "bearer" else None

    @property
    def json(self) -> Any:
        """The decoded body, or None if it is not JSON."""
        return _json(self.body)


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response.

    Attributes:
        cut: if set, the connection closes after this many bytes of the body.
        start: if set, this text replaces the status line.
    """

    status: int
    headers: dict[str, str]
    body: bytes
    cut: int | None = None
    start: str | None = None

    @property
    def json(self) -> Any:
        """The decoded body, or None if it is not JSON."""
        return _json(self.body)


@dataclass(frozen=True, slots=True)
class Exchange:
    """A request and its response.

    Attributes:
        at: when the exchange finished, as a Unix timestamp.
        response: None if the connection was dropped instead.
    """

    at: float
    request: Request
    response: Response | None


Forward = Callable[..., Response]
"""Sends the current request upstream, or the replacement that is passed as an argument."""

Interceptor = Callable[[Request, Forward], Response | None]
"""Handles a request in the proxy. Returns the response, or None to drop the connection."""


def pass_through(_request: Request, forward: Forward) -> Response | None:
    """Forward the request and return its response unchanged."""
    return forward()


def _json(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        return None


class Proxy:
    """A proxy on a free loopback port. Use it as a context manager, and point clients to `url`.

    Args:
        upstream: the server's base URL.
        record: whether to keep all requests and responses for `exchanges`. A long run turns this
            off to save memory.
    """

    def __init__(self, upstream: str, *, record: bool = True) -> None:
        parts = urlsplit(upstream)
        self._host, self._port, self._base = parts.hostname or "", parts.port or 80, parts.path
        self._record = record
        self._lock = threading.Lock()
        self._exchanges: list[Exchange] = []
        self._connections: set[socket.socket] = set()
        self.meddle: Interceptor = pass_through
        self._server = _Server(("127.0.0.1", 0), self._handler())

    @property
    def url(self) -> str:
        """The base URL that reaches the server through this proxy."""
        return f"http://127.0.0.1:{self._server.server_address[1]}{self._base}"

    def exchanges(self) -> list[Exchange]:
        """Return all exchanges so far, in the order in which they finished."""
        with self._lock:
            return list(self._exchanges)

    def __enter__(self) -> Self:
        threading.Thread(
            target=self._server.serve_forever, args=(0.05,), name="proxy", daemon=True
        ).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        with self._lock:
            still_open = list(self._connections)
        for connection in still_open:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _record_exchange(self, exchange: Exchange) -> None:
        if not self._record:
            return
        with self._lock:
            self._exchanges.append(exchange)

    def _forward(self, upstream: http.client.HTTPConnection, request: Request) -> Response:
        headers = {
            name: value for name, value in request.headers.items() if name not in HOP_BY_HOP
        } | {"Content-Length": str(len(request.body))}
        upstream.request(request.method, request.path, request.body, headers)
        response = upstream.getresponse()
        body = response.read()
        response_headers = {
            name: value for name, value in response.getheaders() if name.lower() not in HOP_BY_HOP
        }
        return Response(response.status, response_headers, body)

    def _handler(self) -> type[BaseHTTPRequestHandler]:
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def setup(self) -> None:
                super().setup()
                self.upstream = http.client.HTTPConnection(proxy._host, proxy._port, timeout=30)
                self.used_at = time.monotonic()
                with proxy._lock:
                    proxy._connections.add(self.connection)

            def finish(self) -> None:
                with proxy._lock:
                    proxy._connections.discard(self.connection)
                self.upstream.close()
                with contextlib.suppress(OSError):
                    super().finish()

            def handle(self) -> None:
                with contextlib.suppress(OSError, http.client.HTTPException):
                    super().handle()

            def serve(self) -> None:
                length = int(self.headers.get("Content-Length") or 0)
                request = Request(
                    self.command,
                    self.path,
                    {name.lower(): value for name, value in self.headers.items()},
                    self.rfile.read(length),
                )
                if time.monotonic() - self.used_at > IDLE_SECONDS:
                    self.upstream.close()
                self.used_at = time.monotonic()
                try:
                    response = proxy.meddle(
                        request,
                        lambda replacement=request: proxy._forward(self.upstream, replacement),
                    )
                except OSError, http.client.HTTPException:
                    response = None  # The server is unreachable: drop the client's connection.
                    self.upstream.close()
                proxy._record_exchange(Exchange(time.time(), request, response))
                if response is None:
                    self.close_connection = True
                    return
                self.reply(response)

            def __getattr__(self, name: str) -> Callable[[], None]:
                if name.startswith("do_"):  # http.server looks up its handler by this name
                    return self.serve
                raise AttributeError(name)

            def reply(self, response: Response) -> None:
                lines = [response.start or f"HTTP/1.1 {response.status} Answer"]
                lines += [f"{name}: {value}" for name, value in response.headers.items()]
                if response.status != 204:
                    lines.append(f"Content-Length: {len(response.body)}")
                head = "\r\n".join([*lines, "", ""]).encode("latin-1", "replace")
                body = response.body if response.cut is None else response.body[: response.cut]
                self.wfile.write(head + body)
                if response.cut is not None:
                    self.close_connection = True

            def log_message(self, *_: object) -> None:
                pass

        return Handler


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False
    request_queue_size = 128

    def handle_error(self, *_: object) -> None:
        """Ignore errors, because tests kill clients on purpose."""


@dataclass(slots=True)
class KillAtStep:
    """Interceptor that kills the client at the first request of a given step.

    Afterwards it drops every request.

    Attributes:
        step_of: returns the name of the step that a request performs, or None.
        fatal_step: the step at which to kill the client, or None to never kill it.
        after: whether the server processes that request first, so that only the response is lost.
        kill: kills the client.
        steps_seen: the steps of all requests until the kill.
        triggered: whether the fatal step was reached.
    """

    step_of: Callable[[Request], str | None]
    fatal_step: str | None
    after: bool
    kill: Callable[[], None]
    steps_seen: list[str] = field(default_factory=list)
    triggered: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __call__(self, request: Request, forward: Forward) -> Response | None:
        with self._lock:
            if self.triggered:
                return None
            step = self.step_of(request)
            if step is not None:
                self.steps_seen.append(step)
            if step is None or step != self.fatal_step:
                return forward()
            if self.after:
                forward()
            self.triggered = True
        self.kill()
        return None
