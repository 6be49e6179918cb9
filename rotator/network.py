"""What all clients need to call a service: how to connect, whom to trust, and words for a failure.

The libraries' exceptions hold the request with its token and body, and some print them. So none
leaves an adapter, and none is quoted.
"""

from __future__ import annotations

import io
import ipaddress
import os
import re
import select
import socket
import ssl
import threading
import time
from base64 import b64encode
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import cached_property
from http.client import HTTPResponse
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit

import urllib3.util.connection

from rotator.errors import ConfigurationError
from rotator.redaction import redact
from rotator.secret import MASK

LONGEST = 256
"""Characters of a service's text that are kept."""

_SEARCHED = 16 * LONGEST
"""Characters that are searched for credentials, since masks are shorter than what they hide."""

_UNKNOWN_AUTHORITY = {18, 19, 20, 21}
"""OpenSSL's codes for a certificate that nobody signed whom we trust."""

_OTHER_NAME = {62, 64}
"""OpenSSL's codes for a certificate of another host name or IP address."""

HEAD_START = 0.3
"""Seconds for which an address of a name may be silent before the next one is tried as well."""

TRY_LAST: ContextVar[tuple[str, ...]] = ContextVar("try_last", default=())
"""IP addresses that `connect` tries after all others of a name, in this order.

A cluster's name can have an address for each node, and a sealed node still accepts connections.
"""

_HASHED_NAME = re.compile(r"[0-9a-f]{8}\.\d+")
"""The name under which OpenSSL looks for a certificate in a directory."""


class _ResolutionTimeoutError(socket.gaierror):
    """A `gaierror`, so that every client treats it as a failure before anything was sent."""


def connect(
    address: tuple[str, int],
    timeout: Any = None,
    source_address: tuple[str, int] | None = None,
    socket_options: Iterable[tuple[int, int, Any]] | None = None,
    *,
    all_errors: bool = False,
) -> socket.socket:
    """Connect to the address of a name that responds first.

    The timeout covers name resolution and all addresses together.

    Raises:
        OSError: the name cannot be resolved, or no address accepts the connection.
        ExceptionGroup: with `all_errors`, each failure to connect, as in `socket.create_connection`.
    """
    seconds = timeout if isinstance(timeout, int | float) else socket.getdefaulttimeout()
    until = _now() + (inf if seconds is None else seconds)
    left = _resolve(address[0].strip("[]"), address[1], seconds)
    rank = {host: position for position, host in enumerate(TRY_LAST.get())}
    left.sort(key=lambda entry: rank.get(str(entry[4][0]), -1))
    tried: list[socket.socket] = []
    failures: list[OSError] = []
    try:
        while left or tried:
            if left:
                try:
                    tried.append(_begin(left.pop(0), source_address))
                except OSError as error:  # such as no way out for IPv6
                    failures.append(error)
                    continue
            if (rest := until - _now()) <= 0:
                failures.append(TimeoutError())
                break
            for one in _answered(tried, min(rest, HEAD_START) if left else rest):
                tried.remove(one)
                if code := one.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    one.close()
                    failures.append(OSError(code, os.strerror(code)))
                    continue
                for option in socket_options or ():
                    one.setsockopt(*option)
                one.settimeout(seconds)
                return one
        if not failures:
            raise OSError("the name has no address")
        raise ExceptionGroup("cannot connect", failures) if all_errors else failures[-1]
    finally:
        for one in tried:
            one.close()


# No client has a setting for this. httpx, hooks and mail use the first, hvac and apprise the second.
socket.create_connection = connect  # type: ignore[assignment]
urllib3.util.connection.create_connection = connect


def _resolve(host: str, port: int, seconds: float | None) -> list[Any]:
    """Resolve a host name within a timeout, which `getaddrinfo` itself does not offer."""
    addresses: Future[list[Any]] = Future()

    def look_up() -> None:
        try:
            addresses.set_result(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except UnicodeError:  # a part of the name is empty or too long
            addresses.set_exception(socket.gaierror(socket.EAI_NONAME, "not a host name"))
        except Exception as error:  # noqa: BLE001 - raised again in the calling thread
            addresses.set_exception(error)

    if seconds is None or _is_ip_address(host):
        look_up()
    else:
        # A lookup cannot be cancelled. As a daemon thread, an abandoned one does not delay the exit.
        try:
            threading.Thread(target=look_up, name="resolver", daemon=True).start()
        except RuntimeError:  # thread limit or shutdown: a lookup without a timeout beats none
            look_up()
    if not wait([addresses], seconds).done:
        raise _ResolutionTimeoutError(socket.EAI_AGAIN, "DNS lookup timed out")
    return addresses.result()


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _begin(found: Any, source_address: tuple[str, int] | None) -> socket.socket:
    family, kind, protocol, _, place = found
    one = socket.socket(family, kind, protocol)
    try:
        if source_address is not None:
            one.bind(source_address)
        one.setblocking(False)
        with suppress(BlockingIOError):  # it is under way
            one.connect(place)
    except OSError:
        one.close()
        raise
    return one


def _answered(tried: list[socket.socket], seconds: float) -> list[socket.socket]:
    """Wait until some have connected or failed, and return them."""
    news = select.poll()
    for one in tried:
        news.register(one, select.POLLOUT)
    ready = {number for number, _ in news.poll(None if seconds == inf else seconds * 1000)}
    return [one for one in tried if one.fileno() in ready]


def _now() -> float:
    return time.monotonic()  # noqa: TID251 - as sockets do


class _UntilDeadline(io.RawIOBase):
    """The bytes of one answer, each read given only what is left of the call's time."""

    def __init__(self, raw: io.RawIOBase, sock: socket.socket) -> None:
        super().__init__()
        self._raw, self._sock = raw, sock
        self._deadline = _now() + (sock.gettimeout() or 0)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        left = self._deadline - _now()
        if left <= 0:
            raise TimeoutError
        self._sock.settimeout(left)
        return self._raw.readinto(buffer)

    def close(self) -> None:
        self._raw.close()
        super().close()


class TimedResponse(HTTPResponse):
    """An answer that must have arrived within the socket's time-out, which else begins anew with each byte."""

    def __init__(self, sock: socket.socket, *args: Any, **kwargs: Any) -> None:
        super().__init__(sock, *args, **kwargs)
        self.fp = io.BufferedReader(_UntilDeadline(self.fp.detach(), sock))


def tls_context(authorities: Path | None) -> ssl.SSLContext:
    """Return TLS rules that trust this machine's certificate authorities, or only the given ones.

    Made by hand: the libraries' helpers would write the keys of every connection to the file
    that ``SSLKEYLOGFILE`` names.

    Args:
        authorities: PEM file, or directory of PEM files; None for this machine's.

    Raises:
        OSError: they cannot be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if authorities is None:
        context.load_default_certs()
    elif authorities.is_dir():
        context.load_verify_locations(capath=authorities)
        if not any(_HASHED_NAME.fullmatch(file.name) for file in authorities.iterdir()):
            # As for VAULT_CAPATH, whose files can have any name.
            for file in filter(Path.is_file, authorities.rglob("*")):
                with suppress(ssl.SSLError):  # not a certificate
                    context.load_verify_locations(cafile=file)
    else:
        context.load_verify_locations(cafile=authorities)
    return context


class WayOut:
    """How a service is reached: whom to trust, and by which proxy.

    Attributes:
        where: the service, and the proxy before it, for messages.
        proxy: URL of an HTTP proxy, without its password, or None.
        headers: what only the proxy gets: the password.
        given: the proxy's URL as it was given, with its password.
    """

    def __init__(self, service: str, address: str, ca_cert: Path | None, proxy: str | None) -> None:
        """Check the settings; nothing is sent.

        Raises:
            ConfigurationError: the authorities or the proxy cannot be used.
        """
        self.where, self.proxy, self.headers = origin(address), None, dict[str, str]()
        self._ca_cert, self.given = ca_cert, proxy
        if proxy is not None:
            if not is_http(proxy):  # the URL is not repeated: it may hold a password
                told = "must be http://HOST:PORT or http://USER:PASSWORD@HOST:PORT"
                raise ConfigurationError((f"{service}.proxy: {told}",))
            self.proxy = origin(proxy)
            self.where += f" through {self.proxy}"
            if login := urlsplit(proxy).netloc.rpartition("@")[0]:
                word = b64encode(unquote_to_bytes(login)).decode()
                self.headers["Proxy-Authorization"] = f"Basic {word}"
        told = ""
        try:
            if ca_cert is not None:  # this machine's take a while, so they are read when needed
                self.tls  # noqa: B018
        except ssl.SSLError:
            told = "is not a usable PEM certificate"
        except OSError as error:
            told = error.strerror or "cannot be read"
        if told:
            raise ConfigurationError((f"{service}.ca_cert: {ca_cert}: {told}",))

    @cached_property
    def tls(self) -> ssl.SSLContext:
        return tls_context(self._ca_cert)


def is_http(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in {"http", "https"} and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def host_and_port(url: str) -> tuple[str, int]:
    """Return the host of an HTTP or HTTPS URL, and its port or the scheme's default port.

    Without a port, `http.client` would take the last group of an IPv6 address for it.
    """
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)


def origin(url: str | None) -> str:
    """Return scheme, host and port of an address, and never its user, path or query."""
    try:
        parts = urlsplit(url or "")
    except ValueError:
        return "another place"
    host = parts.netloc.rpartition("@")[2]
    return clean(f"{parts.scheme}://{host}") if parts.scheme and host else "another place"


def why(error: BaseException, seconds: float, where: str, table: str = "") -> str:
    """Say in our own words why a call failed, and in a second line what to do. The first cause counts.

    Args:
        error: what a library raised.
        seconds: the time that the call had.
        where: who was called.
        table: where the configuration has `proxy` and `ca_cert` for it, if it has.
    """
    told = f"{where}: the connection ended without a whole HTTP answer"
    to_do = "correct that address, or this machine's network"
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            told = f"{where}: the server's certificate is not accepted: {cause.verify_message}"
            to_do = "renew it, or correct that address"
            if cause.verify_code in _UNKNOWN_AUTHORITY:
                to_do = "install its authority, such as your company's, on this machine (ca-certificates)"
                to_do += f", or set {table}.ca_cert" if table else ""
            elif cause.verify_code in _OTHER_NAME and table == "vault":
                to_do = "correct that address, or set vault.tls_server_name to the name in the certificate"
        elif isinstance(cause, _ResolutionTimeoutError):
            told = f"{where}: DNS lookup timed out after {seconds:.3g} s"
            to_do = "check that this machine can reach its DNS servers"
        elif isinstance(cause, socket.gaierror):
            told = f"{where}: the host name cannot be resolved"
        elif isinstance(cause, ssl.SSLError) and cause.reason:
            told = f"{where}: TLS failed: {cause.reason.replace('_', ' ').lower()}"
        elif isinstance(cause, OSError) and cause.errno:
            told = f"{where}: {os.strerror(cause.errno).lower()}"
            here = re.search(r"(^|/)(127\.|localhost\b|\[::1])", where)
            if here and isinstance(cause, ConnectionRefusedError):
                to_do = "correct that address, or start the service there; in a container, it is the container itself"
        elif refused := _refusal_of_proxy(cause):
            told = f"{where}: the proxy answers {refused}"
            if refused == "407":
                told += ", so it wants a user name and a password, or other ones"
                to_do = "put the proxy's URL with both into "
                to_do += (
                    f'a file, and set {table}.proxy = {{ file = "/PATH" }}'
                    if table
                    else "HTTPS_PROXY"
                )
        elif "Timeout" in type(cause).__name__:  # each library has its own
            told = f"{where} did not answer within {seconds:.3g} s"
        cause = cause.__cause__ or cause.__context__
    return f"{told}\n{to_do}"


def _refusal_of_proxy(error: BaseException) -> str | None:
    """Return the status with which a proxy refused to pass on a connection."""
    if not isinstance(error, OSError) and type(error).__name__ != "ProxyError":
        return None
    found = re.match(r"(?:Tunnel connection failed: )?([345]\d\d)\b", str(error))
    return found and found[1]


def http_date(text: str | None) -> datetime | None:
    """Return the instant in a header of HTTP, or None if there is none."""
    try:
        found = parsedate_to_datetime(text or "")
        return found.replace(tzinfo=found.tzinfo or UTC).astimezone(UTC)
    except (ValueError, TypeError, IndexError, OverflowError):
        return None


def clean(text: str, *hidden: str) -> str:
    """Return a service's message as one short line without credentials.

    What looks like a credential is masked, and so are the hidden texts, whatever they look like.
    """
    for secret in hidden:
        text = text.replace(secret, MASK)
    text = redact(text[:_SEARCHED])
    text = " ".join("".join(c if c.isprintable() else " " for c in text).split())
    return text if len(text) <= LONGEST else text[: LONGEST - 1] + "…"
