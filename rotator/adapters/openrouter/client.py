"""One HTTP call to OpenRouter, which becomes a value whatever happens to it.

httpx's exceptions hold the request with its Authorization header, so none leaves this module.
Nor does a frame that holds a secret raise an error, so tracebacks are clean as well.
"""

from __future__ import annotations

import json
import logging
import ssl
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Any

import httpcore
import httpx
from httpcore._backends.sync import SyncStream

from rotator import __version__
from rotator.adapters.openrouter.errors import NoResponse, OpenRouterResponse, RequestResult
from rotator.network.connector import TCP_NODELAY, connect
from rotator.network.failures import describe_network_error
from rotator.network.transport_config import TransportConfig
from rotator.secret import Secret

MAX_RESPONSE_BYTES = 1024 * 1024
"""Bytes that are read of an answer; a page of 100 keys has about 100 KiB."""

KEEPALIVE_SECONDS = 3.0
"""Seconds for which an idle connection is used again.

Servers close them later than that. A create that met a connection just closed by the server
would be of unknown outcome.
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
"""What the libraries raise before the first byte of a call is sent. All else may come after it."""


class OpenRouterClient:
    """Sends each call once and follows no redirect; threads share its connections."""

    def __init__(
        self, base_url: str, way: TransportConfig, transport: httpx.BaseTransport | None
    ) -> None:
        _silence_library_logs()
        self._base_url, self._endpoint_description = base_url.rstrip("/"), way.description
        self._client = httpx.Client(
            transport=transport or _DeadlineTransport(way),
            trust_env=False,
            cookies=CookieJar(DefaultCookiePolicy(allowed_domains=())),
            headers={
                "Accept": "application/json",
                "Accept-Encoding": "identity",
                "User-Agent": f"rotator/{__version__}",
            },
        )

    def close(self) -> None:
        """Close the connections; a later call is a `NoResponse`."""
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
    ) -> RequestResult:
        """Send a call once and return what came back within the given time; never raises."""
        _current_request.deadline, _current_request.connecting = time.monotonic() + seconds, False  # noqa: TID251 - as sockets do
        status, headers, text, whole = 0, httpx.Headers(), bytearray(), False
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
                # What is compressed, though nobody asked for that, may unpack to any size.
                readable = headers.get("content-encoding", "identity") == "identity"
                for chunk in response.iter_bytes() if readable else ():
                    text += chunk
                    if len(text) > MAX_RESPONSE_BYTES:
                        break
                else:
                    whole = True
        except Exception as error:  # noqa: BLE001 - whatever it is, the call may have been sent
            if not status:
                sent = not (_current_request.connecting or isinstance(error, _NOT_SENT_ERRORS))
                return NoResponse(
                    describe_network_error(
                        error, seconds, self._endpoint_description, "openrouter"
                    ),
                    sent,
                )
        value = _parse_json_leniently(text)
        # A body that only the end of the connection delimits looks the same when it is cut.
        ends = status in {204, 304} or "content-length" in headers or "transfer-encoding" in headers
        return OpenRouterResponse(status, headers, value, whole and (ends or value is not None))


def _silence_library_logs() -> None:
    """Keep httpx and httpcore from logging below WARNING, whatever the root logger's level is.

    At DEBUG, httpcore logs response headers, which may repeat a credential that was sent. At INFO,
    httpx logs each request, which the audit trail records better.
    """
    for logger in map(logging.getLogger, ("httpx", "httpcore")):
        logger.setLevel(max(logger.level, logging.WARNING))


def _parse_json_leniently(text: bytes | bytearray) -> Any:
    """Return a JSON value, or None. Bad bytes and endless numbers do not cost the rest of it."""
    try:
        return json.loads(text.decode("utf-8-sig", "replace"), parse_int=_parse_json_integer)
    except (ValueError, RecursionError):
        return None


def _parse_json_integer(digits: str) -> int | float:
    """Read a JSON integer; Python refuses thousands of digits, which are infinite here."""
    return int(digits) if len(digits) < 400 else float(digits)


class _DeadlineTransport(httpx.BaseTransport):
    """Sends requests through `_DeadlineBackend`, for which httpx's own transport has no parameter."""

    def __init__(self, way: TransportConfig) -> None:
        proxy = None
        if way.proxy_origin is not None:
            # A proxy that is itself reached by TLS is verified as OpenRouter is.
            tls = way.tls_context if way.proxy_origin.startswith("https://") else None
            url = _to_httpcore_url(httpx.URL(way.proxy_origin))
            proxy = httpcore.Proxy(url, headers=[*way.proxy_headers.items()], ssl_context=tls)
        self._pool = httpcore.ConnectionPool(
            ssl_context=way.tls_context,
            proxy=proxy,
            max_connections=None,
            keepalive_expiry=KEEPALIVE_SECONDS,
            network_backend=_DeadlineBackend(),
        )

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        response = self._pool.handle_request(
            httpcore.Request(
                request.method,
                _to_httpcore_url(request.url),
                headers=request.headers.raw,
                content=request.read(),
                extensions=request.extensions,
            )
        )
        return httpx.Response(
            response.status, headers=response.headers, stream=_ResponseBodyStream(response)
        )

    def close(self) -> None:
        self._pool.close()


class _ResponseBodyStream(httpx.SyncByteStream):
    def __init__(self, response: httpcore.Response) -> None:
        self._response = response

    def __iter__(self) -> Iterator[bytes]:
        return self._response.iter_stream()

    def close(self) -> None:
        self._response.close()


def _to_httpcore_url(url: httpx.URL) -> httpcore.URL:
    return httpcore.URL(scheme=url.scheme, host=url.raw_host, port=url.port, target=url.raw_path)


# --- one time-out for the whole call -------------------------------------------------------------
# httpx's time-outs start again with every byte that arrives, so they limit no call.


class _RequestState(threading.local):
    """A thread's call: when it must be over, and whether its connection is still being made."""

    deadline: float = 0.0
    connecting: bool = False

    def remaining_seconds(self) -> float:
        left = self.deadline - time.monotonic()  # noqa: TID251 - as sockets do
        if left <= 0:
            raise TimeoutError
        return left


_current_request = _RequestState()


class _DeadlineStream(httpcore.NetworkStream):
    """A connection that gives each read and write only what is left of the call's time."""

    def __init__(self, stream: httpcore.NetworkStream) -> None:
        self._stream = stream

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ARG002
        return self._stream.read(max_bytes, _current_request.remaining_seconds())

    def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ARG002
        left = _current_request.remaining_seconds()
        if buffer and not buffer.startswith(b"CONNECT "):  # which only a proxy gets
            _current_request.connecting = False
        self._stream.write(buffer, left)

    def close(self) -> None:
        self._stream.close()

    def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,  # noqa: ARG002
    ) -> httpcore.NetworkStream:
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
