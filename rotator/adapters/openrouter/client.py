"""Sends one HTTP request to OpenRouter, and returns a value instead of raising on failure.

httpx's exceptions contain the request with its Authorization header, so none leaves this module. No
error is raised from a frame that holds a secret either, which keeps tracebacks clean.
"""

import json
import logging
import ssl
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Any
from urllib.parse import urlsplit

import httpcore
import httpx
from httpcore._backends.sync import SyncStream

from rotator import __version__
from rotator.adapters.openrouter.errors import NoResponse, OpenRouterResponse, RequestResult
from rotator.network.connector import TCP_NODELAY, connect
from rotator.network.transport_config import TransportConfig
from rotator.secret import Secret

MAX_RESPONSE_BYTES = 1024 * 1024
"""The maximum size of a response body. A page of 100 keys has about 100 KiB."""

KEEPALIVE_SECONDS = 3.0
"""How long an idle connection may be reused.

This is shorter than servers' idle timeouts, because creating a key on a connection that the server
has just closed would have an unknown outcome.
"""

_NOT_SENT_ERRORS = (
    httpx.ConnectError,
    httpx.ConnectTimeout,
    httpx.PoolTimeout,
    httpx.ProxyError,
    httpx.UnsupportedProtocol,
    httpx.InvalidURL,
    httpcore.ConnectError,
    httpcore.ConnectTimeout,
    httpcore.PoolTimeout,
    httpcore.ProxyError,
    httpcore.UnsupportedProtocol,
)
"""Exceptions that occur before any byte of a request is sent. Any other may occur afterwards."""


class OpenRouterClient:
    """Sends each request once, without following redirects. Threads share its connections."""

    def __init__(
        self,
        base_url: str,
        transport_config: TransportConfig,
        transport: httpx.BaseTransport | None,
    ) -> None:
        """Create the transport, and silence httpx's debug logs. `transport` replaces it in tests."""
        _silence_library_logs()
        self._base_url = base_url.rstrip("/")
        self._transport_config = transport_config
        self._client = httpx.Client(
            transport=transport or _DeadlineTransport(transport_config, urlsplit(base_url).scheme),
            trust_env=False,
            cookies=CookieJar(DefaultCookiePolicy(allowed_domains=())),
            headers={
                "Accept": "application/json",
                "Accept-Encoding": "identity",
                "User-Agent": f"rotator/{__version__}",
            },
        )

    def close(self) -> None:
        """Close the connections. A later `send` returns `NoResponse`."""
        self._client.close()

    def send(
        self,
        method: str,
        path: str,
        credential: Secret,
        seconds: float,
        *,
        query: Mapping[str, str] | None = None,
        body: Mapping[str, Any] | None = None,
        max_bytes: int = MAX_RESPONSE_BYTES,
    ) -> RequestResult:
        """Send a request once, and return the response or `NoResponse`. This never raises.

        `seconds` limits the whole request, from connecting to the last byte of the response.
        """
        _current_request.deadline, _current_request.connecting = time.monotonic() + seconds, False  # noqa: TID251 - the sockets' clock
        status, headers, content, is_fully_read = 0, httpx.Headers(), bytearray(), False
        try:
            with self._client.stream(
                method,
                self._base_url + path,
                params=query,
                json=body,
                headers={"Authorization": f"Bearer {credential.reveal()}"},
                timeout=seconds,
            ) as response:
                status, headers = response.status_code, response.headers
                # Compression was not requested, and such a body could expand to any size.
                is_uncompressed = headers.get("content-encoding", "identity") == "identity"
                for chunk in response.iter_bytes() if is_uncompressed else ():
                    content += chunk
                    if len(content) > max_bytes:
                        break
                else:
                    is_fully_read = True
        except Exception as error:  # noqa: BLE001 - after any error, the request may have been sent
            if not status:
                maybe_sent = not (
                    _current_request.connecting or isinstance(error, _NOT_SENT_ERRORS)
                )
                return NoResponse(self._transport_config.describe_error(error, seconds), maybe_sent)
        value = _parse_json_leniently(content)
        # Without framing, only valid JSON distinguishes a complete body from a truncated one.
        has_framing = (
            status in {204, 304} or "content-length" in headers or "transfer-encoding" in headers
        )
        return OpenRouterResponse(
            status,
            headers,
            value,
            is_fully_read and (has_framing or value is not None),
            exceeded_bytes=max_bytes if len(content) > max_bytes else None,
        )


def _silence_library_logs() -> None:
    """Keep httpx and httpcore from logging below WARNING, whatever the root logger's level is.

    At DEBUG, httpcore logs response headers, which may repeat a credential that was sent. At INFO,
    httpx logs each request, which the audit trail records better.
    """
    for logger in map(logging.getLogger, ("httpx", "httpcore")):
        logger.setLevel(max(logger.level, logging.WARNING))


def _parse_json_leniently(text: bytes | bytearray) -> Any:
    """Parse JSON, tolerating invalid UTF-8 and huge integers. Return None if it is malformed."""
    try:
        return json.loads(text.decode("utf-8-sig", "replace"), parse_int=_parse_json_integer)
    except ValueError, RecursionError:
        return None


def _parse_json_integer(digits: str) -> int | float:
    """Parse a JSON integer. A huge one becomes infinity, where `int` could raise an error."""
    return int(digits) if len(digits) < 400 else float(digits)


class _DeadlineTransport(httpx.BaseTransport):
    """Sends requests through `_DeadlineBackend`, which httpx's own transport cannot use.

    Each request borrows a pool for itself, because threads cannot safely share httpcore's. A pool
    closes a connection that it has seen idle and then finds readable. Between those two checks,
    another thread can send a request, whose response is then lost with "bad file descriptor".
    """

    def __init__(self, transport_config: TransportConfig, scheme: str) -> None:
        origin = transport_config.proxy_origin
        proxy = None
        if origin is not None:
            # An HTTPS proxy is verified against the same authorities as OpenRouter.
            tls = transport_config.tls_context if origin.startswith("https://") else None
            url = _to_httpcore_url(httpx.URL(origin))
            proxy = httpcore.Proxy(
                url, headers=[*transport_config.proxy_headers.items()], ssl_context=tls
            )
        self._create_pool = partial(
            httpcore.ConnectionPool,
            # Loading the system's trust store takes about 50 ms, and the sandbox needs none.
            ssl_context=None if scheme == "http" else transport_config.tls_context,
            proxy=proxy,
            max_connections=None,
            keepalive_expiry=KEEPALIVE_SECONDS,
            network_backend=_DeadlineBackend(),
        )
        self._lock = threading.Lock()
        self._pools: list[httpcore.ConnectionPool] = []
        self._idle_pools: list[httpcore.ConnectionPool] = []

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request through a pool, and return the response with its body still unread."""
        with ExitStack() as cleanup:
            pool = cleanup.enter_context(self._borrow_pool())
            response = pool.handle_request(
                httpcore.Request(
                    request.method,
                    _to_httpcore_url(request.url),
                    headers=request.headers.raw,
                    content=request.read(),
                    extensions=request.extensions,
                )
            )
            cleanup.callback(response.close)
            body = _ResponseBodyStream(response, cleanup.pop_all())
        return httpx.Response(response.status, headers=response.headers, stream=body)

    def close(self) -> None:
        with self._lock:
            for pool in self._pools:
                pool.close()

    @contextmanager
    def _borrow_pool(self) -> Iterator[httpcore.ConnectionPool]:
        """Yield the pool that was used last, whose connection is the most likely to be open."""
        with self._lock:
            if not self._idle_pools:
                self._pools.append(self._create_pool())
                self._idle_pools.append(self._pools[-1])
            pool = self._idle_pools.pop()
        try:
            yield pool
        finally:
            with self._lock:
                self._idle_pools.append(pool)


class _ResponseBodyStream(httpx.SyncByteStream):
    """A response's body. `cleanup` closes the response, and returns its pool."""

    def __init__(self, response: httpcore.Response, cleanup: ExitStack) -> None:
        self._response = response
        self._cleanup = cleanup

    def __iter__(self) -> Iterator[bytes]:
        return self._response.iter_stream()

    def close(self) -> None:
        self._cleanup.close()


def _to_httpcore_url(url: httpx.URL) -> httpcore.URL:
    return httpcore.URL(scheme=url.scheme, host=url.raw_host, port=url.port, target=url.raw_path)


# --- one deadline for the whole request ----------------------------------------------------------
# httpx's timeouts restart with every byte that arrives, so they do not limit a slow response.


class _RequestState(threading.local):
    """The state of this thread's current request.

    Attributes:
        deadline: the monotonic time by which the request must finish.
        connecting: whether a new connection is still being set up, so that nothing was sent yet.
    """

    deadline: float = 0.0
    connecting: bool = False

    def remaining_seconds(self) -> float:
        """Return the time until the deadline, or raise `TimeoutError` if it has passed."""
        remaining = self.deadline - time.monotonic()  # noqa: TID251 - the sockets' clock
        if remaining <= 0:
            raise TimeoutError
        return remaining


_current_request = _RequestState()


class _DeadlineStream(httpcore.NetworkStream):
    """A connection that limits each read and write to the time left until the deadline."""

    def __init__(self, stream: httpcore.NetworkStream) -> None:
        self._stream = stream

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ARG002
        """Return up to `max_bytes`, read within the request's deadline. `timeout` is ignored."""
        return self._stream.read(max_bytes, _current_request.remaining_seconds())

    def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ARG002
        """Write within the request's deadline, and record that the request may have been sent."""
        remaining = _current_request.remaining_seconds()
        # CONNECT goes only to the proxy. After any other write, OpenRouter may have the request.
        if buffer and not buffer.startswith(b"CONNECT "):
            _current_request.connecting = False
        self._stream.write(buffer, remaining)

    def close(self) -> None:
        self._stream.close()

    def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,  # noqa: ARG002
    ) -> httpcore.NetworkStream:
        """Start TLS within the request's deadline, and return the new stream. Ignores `timeout`."""
        return _DeadlineStream(
            self._stream.start_tls(
                ssl_context, server_hostname, _current_request.remaining_seconds()
            )
        )

    def get_extra_info(self, info: str) -> Any:
        return self._stream.get_extra_info(info)


class _DeadlineBackend(httpcore.SyncBackend):
    """Opens the sockets to OpenRouter or to the proxy with rotator's connector."""

    def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[Any] | None = None,
    ) -> httpcore.NetworkStream:
        """Return a new deadline-bound connection, and record that the request is not sent yet."""
        _current_request.connecting = True
        source = None if local_address is None else (local_address, 0)
        try:
            sock = connect((host, port), timeout, source, (*(socket_options or ()), TCP_NODELAY))
        except TimeoutError as error:
            raise httpcore.ConnectTimeout from error
        except OSError as error:
            raise httpcore.ConnectError from error
        # httpcore has no public way to wrap a socket, and its class also handles TLS inside TLS.
        return _DeadlineStream(SyncStream(sock))
