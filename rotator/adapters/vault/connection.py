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
    RawVaultResponse,
    VaultResponse,
    ambiguous_response_error,
    interpret_response,
    is_node_unavailable,
)
from rotator.errors import ConfigurationError, ServiceError
from rotator.network.connector import DEPRIORITIZED_ADDRESSES, connect
from rotator.network.deadline import DeadlineResponse
from rotator.network.failures import describe_network_error
from rotator.network.transport_config import TransportConfig
from rotator.network.urls import parse_host_and_port
from rotator.ports import Clock
from rotator.secret import Secret
from rotator.wait_budget import WaitBudget

MAX_RESPONSE_BYTES = 4 * 1024 * 1024
"""Bytes. With Raft's default limit a KV secret has at most 1 MiB, and more as JSON."""

MAX_ATTEMPTS = 5
"""Connections on which a request is tried while the nodes behind them cannot serve it."""

_MAX_AVOIDED_NODES = 16

VaultCall = Callable[[RawAdapter], RawVaultResponse]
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


class VaultConnection:
    """The connections to one Vault, kept open and shared by all threads."""

    def __init__(
        self, settings: VaultSettings, threads: int, clock: Clock, patience: WaitBudget
    ) -> None:
        """Connect nothing yet.

        Raises:
            ConfigurationError: an unusable address, certificate or key.
        """
        self._settings = settings
        self._pool_size = threads
        self._clock = clock
        self._wait_budget = patience
        self._avoided_nodes: tuple[str, ...] = ()
        self._cluster_down = False
        self._timeout = settings.timeout.total_seconds()
        self._tls_file_signatures = self._stat_tls_files()
        self._session = self._open_session()

    def close(self) -> None:
        self._session.close()

    def shorten_timeout(self) -> None:
        """Wait only a second for each further answer."""
        self._timeout = min(self._timeout, 1.0)

    def reconnect(self) -> None:
        """Discard the connection of this thread's last request, so that the next can reach another node.

        A load balancer such as a Kubernetes Service picks a node for each connection, not for each request.
        """
        if (connection := _current_request.connection) is not None:
            connection.discarded = True
            others = (peer for peer in self._avoided_nodes if peer != connection.node_address)
            self._avoided_nodes = (*others, connection.node_address)[-_MAX_AVOIDED_NODES:]

    def attempts(self) -> Iterator[int]:
        """Count the attempts of a request that unavailable nodes reject. Together they get one timeout."""
        deadline = self._clock.monotonic() + self._wait_budget.attempt_timeout(self._timeout)
        for attempt in range(MAX_ATTEMPTS):
            yield attempt
            if self._clock.monotonic() >= deadline:
                return

    def send(
        self,
        operation: str,
        call: VaultCall,
        token: Secret | None = None,
        *,
        changes: bool = False,
        absent: bool = False,
        root_namespace: bool = False,
    ) -> VaultResponse:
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
            answer = self._send_once(
                operation, call, token, namespace, changes=changes, absent=absent
            )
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

    def _send_once(
        self,
        operation: str,
        call: VaultCall,
        token: Secret | None,
        namespace: str | None,
        *,
        changes: bool,
        absent: bool,
    ) -> VaultResponse | ServiceError:
        """Raise nothing, so that no traceback leads to the request."""
        vault = RawAdapter(
            urlsplit(self._settings.address).path,
            token=token.reveal() if token else None,
            session=self._get_session(),
            namespace=namespace,
        )
        _current_request.sent, _current_request.connection = False, None
        preference = DEPRIORITIZED_ADDRESSES.set(self._avoided_nodes)
        _current_request.seconds = self._wait_budget.attempt_timeout(self._timeout)
        try:
            with self._wait_budget.charge_wait(only_on_error=True):
                reply = call(vault)
        except (OSError, ValueError, HTTPException, HTTPError, VaultError) as error:
            told = describe_network_error(
                error, _current_request.seconds, self._transport_config.description, SERVICE
            )
            return ambiguous_response_error(
                operation, told, changes=changes and _current_request.sent
            )
        finally:
            DEPRIORITIZED_ADDRESSES.reset(preference)
        return interpret_response(
            operation, reply, self._transport_config.description, changes=changes, absent=absent
        )

    def _get_session(self) -> _HvacSession:
        """Return the connections, made anew if a certificate, key or password was written anew.

        A new certificate beside the old key is left alone until the new key is there as well.
        """
        files = self._stat_tls_files()
        with suppress(ConfigurationError):
            if (
                files != self._tls_file_signatures
                or self._settings.proxy() != self._transport_config.proxy_url
            ):
                self._session = self._open_session()
                self._tls_file_signatures = files
        return self._session

    def _stat_tls_files(self) -> list[tuple[int, int, int] | None]:
        files = (self._settings.ca_cert, self._settings.client_cert, self._settings.client_key)
        return [_file_signature(file) for file in files if file is not None]

    def _open_session(self) -> _HvacSession:
        self._transport_config, parts = (
            _build_transport_config(self._settings),
            urlsplit(self._settings.address),
        )
        host, port = parse_host_and_port(self._settings.address)
        name = self._settings.tls_server_name
        pool: urllib3.HTTPConnectionPool = _HttpPool(host, port, maxsize=self._pool_size)
        if self._transport_config.proxy_origin is not None:
            proxy = urllib3.ProxyManager(
                self._transport_config.proxy_origin,
                proxy_headers=self._transport_config.proxy_headers,
                maxsize=self._pool_size,
                ssl_context=self._transport_config.tls_context,
                proxy_ssl_context=self._transport_config.tls_context,
            )
            proxy.pool_classes_by_scheme = {"https": _HttpsPool}
            pool = proxy.connection_from_host(host, port, "https", {"server_hostname": name})
        elif parts.scheme == "https":
            pool = _HttpsPool(
                host,
                port,
                maxsize=self._pool_size,
                ssl_context=self._transport_config.tls_context,
                server_hostname=name,
            )
        return _HvacSession(pool)


class _HvacSession:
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
    ) -> RawVaultResponse:
        """Send a call once, and read its answer up to a limit."""
        response = self._pool.request(
            method.upper(),
            f"/{url.lstrip('/')}?{urlencode(params or {})}".rstrip("?"),
            headers={"User-Agent": "openrouter-rotator", **headers},
            json=json,
            timeout=urllib3.Timeout(total=_current_request.seconds),
            retries=False,
            redirect=False,
            preload_content=False,
        )
        with closing(response):
            body = response.read(MAX_RESPONSE_BYTES + 1, decode_content=False)
        limit = MAX_RESPONSE_BYTES if len(body) > MAX_RESPONSE_BYTES else None
        sent = headers.get("X-Vault-Token"), json
        return RawVaultResponse(response.status, response.headers, body, sent, limit)

    def close(self) -> None:
        self._pool.close()


def _build_transport_config(settings: VaultSettings) -> TransportConfig:
    problems: list[str] = []
    way = TransportConfig(SERVICE, settings.address, None, None)
    try:
        way = TransportConfig(SERVICE, settings.address, settings.ca_cert, settings.proxy())
    except ConfigurationError as error:
        problems += error.problems
    if settings.client_cert is not None:
        try:
            # With an empty password an encrypted key is an error, not a question on the terminal.
            way.tls_context.load_cert_chain(settings.client_cert, settings.client_key, password="")
        except (OSError, ValueError) as error:
            problems.append(
                f"vault.client_cert: {settings.client_cert}: {_describe_certificate_error(error)}"
            )
    if problems:
        raise ConfigurationError(tuple(problems))
    return way


def _describe_certificate_error(error: Exception) -> str:
    if isinstance(error, ssl.SSLError) or not isinstance(error, OSError):
        return "is not a usable PEM certificate or key"
    return error.strerror or "cannot be read"


def _file_signature(file: Path) -> tuple[int, int, int] | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns, found.st_size


class _RequestState(threading.local):
    """A thread's call: whether any of it may have reached Vault, and on which connection."""

    sent: bool = False
    connection: _TrackedHttpConnection | None = None


_current_request = _RequestState()


class _TrackedHttpConnection(urllib3.connection.HTTPConnection):
    response_class = DeadlineResponse
    discarded = False
    node_address = ""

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
            self.node_address = self.sock.getpeername()[0]

    def request(self, *args: Any, **kwargs: Any) -> None:
        if self.is_closed:
            self.connect()
        _current_request.sent, _current_request.connection = True, self
        super().request(*args, **kwargs)


class _TrackedHttpsConnection(_TrackedHttpConnection, urllib3.connection.HTTPSConnection):
    pass


class _HttpPool(urllib3.HTTPConnectionPool):
    ConnectionCls = _TrackedHttpConnection


class _HttpsPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = _TrackedHttpsConnection
