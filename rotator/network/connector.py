"""Opens a TCP connection to whichever address of a host name responds first.

`socket.create_connection` tries one address after another, each with the whole timeout, and does
not limit name resolution. With it, one unresponsive address can use up the time of a request.
"""

import os
import select
import socket
import threading
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import ContextVar
from math import inf
from typing import Any

from rotator.network.deadline import socket_time
from rotator.network.urls import is_ip_address

FALLBACK_DELAY_SECONDS = 0.3
"""How long an address may be unresponsive before the next address is tried in parallel."""

TCP_NODELAY = (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
"""The socket option that HTTP libraries set, so that a request's body does not wait for an ACK."""

DEPRIORITIZED_ADDRESSES: ContextVar[tuple[str, ...]] = ContextVar("try_last", default=())
"""IP addresses that `connect` tries after all others of a name, in this order.

A cluster's name can have an address for each node, and a sealed node still accepts connections.
"""


class ResolutionTimeoutError(socket.gaierror):
    """A DNS lookup timed out. As a `gaierror`, every client treats it as "nothing was sent"."""


def connect(
    address: tuple[str, int],
    timeout: Any = None,
    source_address: tuple[str, int] | None = None,
    socket_options: Iterable[Any] | None = None,
    *,
    all_errors: bool = False,
) -> socket.socket:
    """Return a socket connected to whichever address of a host name responds first.

    The timeout covers name resolution and all addresses together. The parameters are those of both
    `socket.create_connection` and urllib3's function of that name, so that this can replace either.

    Raises:
        OSError: the name cannot be resolved, or no address accepts the connection.
        ExceptionGroup: with `all_errors`, every failure, as in `socket.create_connection`.
    """
    seconds = timeout if isinstance(timeout, int | float) else socket.getdefaulttimeout()
    deadline = socket_time() + (inf if seconds is None else seconds)
    untried = _resolve_host(address[0].strip("[]"), address[1], seconds)
    rank = {host: position for position, host in enumerate(DEPRIORITIZED_ADDRESSES.get())}
    untried.sort(key=lambda entry: rank.get(str(entry[4][0]), -1))
    pending: list[socket.socket] = []
    failures: list[OSError] = []
    try:
        while untried or pending:
            if untried:
                try:
                    pending.append(_start_connecting(untried.pop(0), source_address))
                except OSError as error:  # for example, there is no route for IPv6
                    failures.append(error)
                    continue
            if (remaining := deadline - socket_time()) <= 0:
                failures.append(TimeoutError())
                break
            delay = min(remaining, FALLBACK_DELAY_SECONDS) if untried else remaining
            for sock in _wait_for_any(pending, delay):
                pending.remove(sock)
                if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    sock.close()
                    failures.append(OSError(code, os.strerror(code)))
                    continue
                for option in socket_options or ():
                    sock.setsockopt(*option)
                sock.settimeout(seconds)
                return sock
        if not failures:
            raise OSError("the name has no address")
        raise ExceptionGroup("cannot connect", failures) if all_errors else failures[-1]
    finally:
        for sock in pending:
            sock.close()


def _resolve_host(host: str, port: int, seconds: float | None) -> list[Any]:
    """Return a host name's `getaddrinfo` entries, or raise `ResolutionTimeoutError`.

    The timeout is `seconds`. `getaddrinfo` itself offers none.
    """
    addresses: Future[list[Any]] = Future()

    def look_up() -> None:
        try:
            addresses.set_result(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except UnicodeError:  # a part of the name is empty or too long
            addresses.set_exception(socket.gaierror(socket.EAI_NONAME, "not a host name"))
        except Exception as error:  # noqa: BLE001 - raised again in the calling thread
            addresses.set_exception(error)

    if seconds is None or is_ip_address(host):
        look_up()
    else:
        # A lookup cannot be cancelled. As a daemon thread, an abandoned one does not delay exit.
        try:
            threading.Thread(target=look_up, name="resolver", daemon=True).start()
        except RuntimeError:  # thread limit or shutdown: a lookup without a timeout beats none
            look_up()
    if not wait([addresses], seconds).done:
        raise ResolutionTimeoutError(socket.EAI_AGAIN, "DNS lookup timed out")
    return addresses.result()


def _start_connecting(address_info: Any, source_address: tuple[str, int] | None) -> socket.socket:
    """Return a non-blocking socket that is connecting to one result of `socket.getaddrinfo`."""
    family, kind, protocol, _, address = address_info
    sock = socket.socket(family, kind, protocol)
    try:
        if source_address is not None:
            sock.bind(source_address)
        sock.setblocking(False)
        with suppress(BlockingIOError):  # the connection is in progress
            sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock


def _wait_for_any(pending: list[socket.socket], seconds: float) -> list[socket.socket]:
    """Wait until at least one socket has connected or failed, and return those that have."""
    poller = select.poll()
    for sock in pending:
        poller.register(sock, select.POLLOUT)
    ready = {fileno for fileno, _ in poller.poll(None if seconds == inf else seconds * 1000)}
    return [sock for sock in pending if sock.fileno() in ready]
