"""The HTTP server: uvicorn in a thread, with limits that keep silent clients from blocking it."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from rotator.config import HttpConfig
from rotator.config.parsers import is_loopback
from rotator.daemon.controller.state import DaemonState
from rotator.errors import AddressUnavailableError
from rotator.secret import Secret
from rotator.web.app import WebApp, WebRequest
from rotator.web.audit_recorder import AuditRecorder

_log = logging.getLogger(__name__)

MAX_CONNECTION_SECONDS = 15.0
"""Seconds that a connection may last."""

MAX_CONNECTIONS = 64
"""How many connections there may be. One more closes the oldest."""


@contextmanager
def serve(
    state: DaemonState,
    recorder: AuditRecorder,
    http: HttpConfig | None,
    token: Callable[[], Secret] | None = None,
) -> Iterator[None]:
    """Serve health, metrics and the status page inside the block.

    Args:
        state: how the process is doing.
        recorder: has heard the audit trail.
        http: the address to listen on; None serves nothing.
        token: returns with what a web application may ask what customers have spent.

    Raises:
        AddressUnavailable: somebody else listens there, or the address is not ours.
    """
    if http is None:
        yield
        return
    host = http.listen.host
    app = WebApp(state, recorder, host=host, page=http.page or is_loopback(host), token=token)
    with open_listener(host, http.listen.port) as listener, run_server_thread(app, listener):
        address = listener.getsockname()
        _log.info("serving HTTP", extra={"address": f"{address[0]}:{address[1]}"})
        yield


@contextmanager
def run_server_thread(app: WebApp, listener: socket.socket) -> Iterator[None]:
    """Run the server in a thread inside the block. Requests that come before it is ready wait."""
    servers: list[Any] = []
    stopped = threading.Event()

    def run() -> None:
        import uvicorn  # here, because that takes longer than the daemon needs to be ready

        config = uvicorn.Config(
            _to_asgi_app(app),
            http=_build_limited_protocol(),
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="critical",
            access_log=False,
            server_header=False,
            date_header=False,
            timeout_graceful_shutdown=1,
        )
        server = uvicorn.Server(config)
        servers.append(server)
        if not stopped.is_set():
            server.run(sockets=[listener])

    thread = threading.Thread(target=run, name="web", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        for server in servers:
            server.should_exit = True
        thread.join(3.0)


def _build_limited_protocol() -> type[asyncio.Protocol]:
    """Return uvicorn's HTTP protocol with limits for clients that send nothing, or slowly.

    uvicorn has no setting for these limits and does not document this class, so `pyproject.toml`
    allows only versions that `tests/integration/web/test_server.py` has passed with.
    """
    from uvicorn.protocols.http.h11_impl import H11Protocol

    last: deque[asyncio.Transport] = deque(maxlen=MAX_CONNECTIONS)

    class Limited(H11Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            if len(last) == MAX_CONNECTIONS:
                last[0].abort()
            last.append(transport)
            asyncio.get_running_loop().call_later(MAX_CONNECTION_SECONDS, transport.abort)

    return Limited


def _to_asgi_app(app: WebApp) -> Any:
    async def respond(scope: Any, receive: Any, send: Any) -> None:
        del receive  # no request has a body that matters

        def header(wanted: bytes) -> str:
            found = [value for name, value in scope["headers"] if name == wanted]
            return found[0].decode("latin-1") if len(found) == 1 else ""

        response = app.respond(
            WebRequest(
                method=scope["method"],
                path=scope["path"],
                query=scope["query_string"].decode("latin-1"),
                host=header(b"host"),
                authorization=header(b"authorization"),
            )
        )
        headers = [(k.lower().encode(), v.encode()) for k, v in response.all_headers().items()]
        headers.append((b"connection", b"close"))
        await send({"type": "http.response.start", "status": response.status, "headers": headers})
        await send({"type": "http.response.body", "body": response.body})

    return respond


def open_listener(host: str, port: int) -> socket.socket:
    """Return a socket that listens; port 0 takes any free one.

    Raises:
        AddressUnavailable: it cannot.
    """
    where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        both = host == "::" and socket.has_dualstack_ipv6()  # every address, also those of IPv4
        listener = socket.create_server(
            found[0][4][:2], family=found[0][0], backlog=128, dualstack_ipv6=both
        )
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # its connections inherit it
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or error
        raise AddressUnavailableError(f"http.listen: cannot listen on {where}: {why}") from None
    return listener
