"""The connections to Vault. hvac makes the calls, and urllib3 sends them.

hvac would send them by requests, which takes twice the time, sends the token along to wherever a
server redirects, starts its time-out again with every byte that arrives, and raises exceptions that
hold the token and the body of the request.
"""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import urllib3.connection
from hvac.adapters import RawAdapter
from hvac.exceptions import VaultError
from urllib3.exceptions import ConnectTimeoutError, HTTPError, NewConnectionError

from rotator.adapters.vault.errors import (
    SERVICE,
    Answer,
    Reply,
    is_node_unavailable,
    read_answer,
    unclear,
)
from rotator.errors import ConfigurationError, ServiceError
from rotator.network.connector import TRY_LAST, connect
from rotator.network.deadline import TimedResponse
from rotator.network.failures import why
from rotator.network.proxy import WayOut
from rotator.network.urls import host_and_port
from rotator.ports import Clock
from rotator.secret import Secret
from rotator.wait_budget import Patience

LONGEST_ANSWER = 4 * 1024 * 1024
"""Bytes. With Raft's default limit a KV secret has at most 1 MiB, and more as JSON."""

MAX_ATTEMPTS = 5
"""Connections on which a request is tried while the nodes behind them cannot serve it."""

_MAX_AVOIDED = 16

Call = Callable[[RawAdapter], Reply]
"""One call, given what sends it: ``lambda vault: KvV2(vault).read_secret_version(…)``."""


@dataclass(frozen=True, slots=True)
class VaultSettings:
    """How to reach one Vault server or cluster.

    No variable (``VAULT_*``, ``HTTP_PROXY``) and no file in the home directory has a say.

    Attributes:
        address: base URL (``https://vault.example.com:8200``), with a path if a proxy adds one. The
            configuration has checked it.
        namespace: Vault Enterprise or OpenBao namespace, sent with every call.
        ca_cert: PEM file, or directory of PEM files, of the only authorities to trust;
            None for those that this machine trusts.
        client_cert: PEM file of the certificate for mutual TLS.
        client_key: PEM file of its key, unencrypted; None if it is in `client_cert`.
        tls_server_name: the name to send as SNI and to expect in the server's certificate; None for
            the host of `address`.
        proxy: returns the URL of an HTTP proxy, or None. Called before each call, so that a new
            password is used at once. It passes on encrypted bytes, so `address` must be https.
        timeout: how long one call may take, from connecting to the last byte of the answer.
    """

    address: str
    namespace: str | None = None
    ca_cert: Path | None = None
    client_cert: Path | None = None
    client_key: Path | None = None
    tls_server_name: str | None = None
    proxy: Callable[[], str | None] = field(default=lambda: None, repr=False)
    timeout: timedelta = timedelta(seconds=30)


class Connection:
    """The connections to one Vault, kept open and shared by all threads."""

    def __init__(
        self, settings: VaultSettings, threads: int, clock: Clock, patience: Patience
    ) -> None:
        """Connect nothing yet.

        Raises:
            ConfigurationError: an unusable address, certificate or key.
        """
        self._settings = settings
        self._threads = threads
        self._clock = clock
        self._patience = patience
        self._avoided: tuple[str, ...] = ()
        self._cluster_down = False
        self._timeout = settings.timeout.total_seconds()
        self._files = self._written()
        self._session = self._open()

    def close(self) -> None:
        self._session.close()

    def hurry(self) -> None:
        """Wait only a second for each further answer."""
        self._timeout = min(self._timeout, 1.0)

    def reconnect(self) -> None:
        """Discard the connection of this thread's last request, so that the next can reach another node.

        A load balancer such as a Kubernetes Service picks a node for each connection, not for each request.
        """
        if (connection := _call.connection) is not None:
            connection.discarded = True
            others = (peer for peer in self._avoided if peer != connection.peer)
            self._avoided = (*others, connection.peer)[-_MAX_AVOIDED:]

    def attempts(self) -> Iterator[int]:
        """Count the attempts of a request that unavailable nodes reject. Together they get one timeout."""
        deadline = self._clock.monotonic() + self._patience.for_one(self._timeout)
        for attempt in range(MAX_ATTEMPTS):
            yield attempt
            if self._clock.monotonic() >= deadline:
                return

    def send(
        self,
        operation: str,
        call: Call,
        token: Secret | None = None,
        *,
        changes: bool = False,
        absent: bool = False,
        root_namespace: bool = False,
    ) -> Answer:
        """Send a request and return its response.

        If the node is unavailable, a read is repeated on a new connection. A write is sent only once.

        Args:
            operation: what is asked, in a few words, for messages.
            token: sent with it; None for calls that need none.
            changes: whether the call may have had its effect though its answer was lost.
            absent: whether to return Vault's 404 for a secret that does not exist or is deleted.
            root_namespace: whether the endpoint exists only in the root namespace.

        Raises:
            Unauthorised: Vault refuses the token, or its policies do not allow the call.
            CheckAndSetConflict, Refused, Transient: nothing happened.
            OutcomeUnknown: `changes`, and whether it happened is not known.
        """
        namespace = None if root_namespace else self._settings.namespace
        for _ in self.attempts():
            answer = self._send(operation, call, token, namespace, changes=changes, absent=absent)
            failed = answer if isinstance(answer, ServiceError) else None
            unavailable = failed is not None and is_node_unavailable(failed)
            if unavailable or (failed is not None and (failed.status or 500) >= 500):
                self.reconnect()
            if not unavailable or changes or self._cluster_down:
                break
        # While no node works, each request makes one attempt, so that an outage does not multiply the load.
        self._cluster_down = unavailable and (self._cluster_down or not changes)
        if isinstance(answer, ServiceError):
            raise answer
        return answer

    def _send(
        self,
        operation: str,
        call: Call,
        token: Secret | None,
        namespace: str | None,
        *,
        changes: bool,
        absent: bool,
    ) -> Answer | ServiceError:
        """Raise nothing, so that no traceback leads to the request."""
        vault = RawAdapter(
            urlsplit(self._settings.address).path,
            token=token.reveal() if token else None,
            session=self._current(),
            namespace=namespace,
        )
        _call.sent, _call.connection = False, None
        preference = TRY_LAST.set(self._avoided)
        _call.seconds = self._patience.for_one(self._timeout)
        try:
            with self._patience.waiting(in_vain=True):
                reply = call(vault)
        except (OSError, ValueError, HTTPException, HTTPError, VaultError) as error:
            told = why(error, _call.seconds, self._way.where, SERVICE)
            return unclear(operation, told, changes=changes and _call.sent)
        finally:
            TRY_LAST.reset(preference)
        return read_answer(operation, reply, self._way.where, changes=changes, absent=absent)

    def _current(self) -> _Session:
        """Return the connections, made anew if a certificate, key or password was written anew.

        A new certificate beside the old key is left alone until the new key is there as well.
        """
        files = self._written()
        with suppress(ConfigurationError):
            if files != self._files or self._settings.proxy() != self._way.given:
                self._session = self._open()
                self._files = files
        return self._session

    def _written(self) -> list[tuple[int, int, int] | None]:
        files = (self._settings.ca_cert, self._settings.client_cert, self._settings.client_key)
        return [_identity(file) for file in files if file is not None]

    def _open(self) -> _Session:
        self._way, parts = _way(self._settings), urlsplit(self._settings.address)
        host, port = host_and_port(self._settings.address)
        name = self._settings.tls_server_name
        pool: urllib3.HTTPConnectionPool = _HttpPool(host, port, maxsize=self._threads)
        if self._way.proxy is not None:
            proxy = urllib3.ProxyManager(
                self._way.proxy,
                proxy_headers=self._way.headers,
                maxsize=self._threads,
                ssl_context=self._way.tls,
                proxy_ssl_context=self._way.tls,
            )
            proxy.pool_classes_by_scheme = {"https": _HttpsPool}
            pool = proxy.connection_from_host(host, port, "https", {"server_hostname": name})
        elif parts.scheme == "https":
            pool = _HttpsPool(
                host, port, maxsize=self._threads, ssl_context=self._way.tls, server_hostname=name
            )
        return _Session(pool)


class _Session:
    """What hvac takes for a session of requests."""

    verify = cert = proxies = None

    def __init__(self, pool: urllib3.HTTPConnectionPool) -> None:
        self._pool = pool

    def request(
        self,
        method: str,
        url: str,
        headers: dict[str, str],
        params: dict[str, Any] | None = None,
        json: Any = None,
        **_: Any,
    ) -> Reply:
        """Send a call once, and read its answer up to a limit."""
        response = self._pool.request(
            method.upper(),
            f"/{url.lstrip('/')}?{urlencode(params or {})}".rstrip("?"),
            headers={"User-Agent": "openrouter-rotator", **headers},
            json=json,
            timeout=urllib3.Timeout(total=_call.seconds),
            retries=False,
            redirect=False,
            preload_content=False,
        )
        with closing(response):
            body = response.read(LONGEST_ANSWER + 1, decode_content=False)
        limit = LONGEST_ANSWER if len(body) > LONGEST_ANSWER else None
        sent = headers.get("X-Vault-Token"), json
        return Reply(response.status, response.headers, body, sent, limit)

    def close(self) -> None:
        self._pool.close()


def _way(settings: VaultSettings) -> WayOut:
    problems: list[str] = []
    way = WayOut(SERVICE, settings.address, None, None)
    try:
        way = WayOut(SERVICE, settings.address, settings.ca_cert, settings.proxy())
    except ConfigurationError as error:
        problems += error.problems
    if settings.client_cert is not None:
        try:
            # With an empty password an encrypted key is an error, not a question on the terminal.
            way.tls.load_cert_chain(settings.client_cert, settings.client_key, password="")
        except (OSError, ValueError) as error:
            problems.append(f"vault.client_cert: {settings.client_cert}: {_unusable(error)}")
    if problems:
        raise ConfigurationError(tuple(problems))
    return way


def _unusable(error: Exception) -> str:
    if isinstance(error, ssl.SSLError) or not isinstance(error, OSError):
        return "is not a usable PEM certificate or key"
    return error.strerror or "cannot be read"


def _identity(file: Path) -> tuple[int, int, int] | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns, found.st_size


class _Call(threading.local):
    """A thread's call: whether any of it may have reached Vault, and on which connection."""

    sent: bool = False
    connection: _Http | None = None


_call = _Call()


class _Http(urllib3.connection.HTTPConnection):
    response_class = TimedResponse
    discarded = False
    peer = ""

    @property
    def is_connected(self) -> bool:
        """The pool checks this before it reuses a connection, and reconnects if it is false."""
        return not self.discarded and super().is_connected

    def _new_conn(self) -> socket.socket:
        """Open the socket to Vault or to the proxy with rotator's connector.

        urllib3 has no public setting for this. Its own SOCKS support overrides the same method.
        """
        address = (self._dns_host, self.port)  # unlike `host`, this keeps a trailing dot
        try:
            return connect(address, self.timeout, self.source_address, self.socket_options)
        except TimeoutError as error:
            raise ConnectTimeoutError(self, "timed out") from error
        except OSError as error:
            raise NewConnectionError(self, "failed to connect") from error

    def connect(self) -> None:
        super().connect()
        self.discarded = False
        with suppress(OSError, AttributeError):  # already reset, or TLS inside a proxy's TLS
            self.peer = self.sock.getpeername()[0]

    def request(self, *args: Any, **kwargs: Any) -> None:
        if self.is_closed:
            self.connect()
        _call.sent, _call.connection = True, self
        super().request(*args, **kwargs)


class _Https(_Http, urllib3.connection.HTTPSConnection):
    pass


class _HttpPool(urllib3.HTTPConnectionPool):
    ConnectionCls = _Http


class _HttpsPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = _Https
