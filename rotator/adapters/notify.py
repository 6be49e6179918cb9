"""Sends messages to people: mail, Slack, Teams and others, by apprise.

Each receiver is an apprise URL (https://github.com/caronc/apprise/wiki), which often holds a
password, so it is a secret.
"""

from __future__ import annotations

import logging
import re
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from typing import Any
from urllib.parse import unquote, urlsplit

from rotator.errors import ConfigurationError, RejectedError, TransientError
from rotator.network.connector import connect
from rotator.network.failures import describe_network_error
from rotator.network.sanitize import sanitize_message
from rotator.network.tls import create_tls_context
from rotator.secret import MASK, Secret

APPRISE_INSTALL_HINT = "install it beside rotator: pip install apprise"

_MAX_PAGER_BODY_CHARS = 1024
"""Who takes no more characters, such as PagerDuty, pages somebody for each part: the text is cut instead."""

_INVALID_URL_MESSAGE = "is not an apprise URL (https://github.com/caronc/apprise/wiki)"
_FALLBACK_MESSAGE = "This receiver refused the whole message: `rotator status` shows what is new."
"""Is sent instead, so that a message that is refused for what it says does not hold up the next ones."""


@dataclass(frozen=True, slots=True)
class _Delivery:
    """One attempt to reach one destination.

    Attributes:
        is_probe: request the server's root page instead of sending the message.
        causes: collects why the attempt failed, without secrets.
    """

    url: Secret
    is_probe: bool
    causes: list[str] = field(default_factory=list)


_current_delivery: ContextVar[_Delivery | None] = ContextVar("delivery", default=None)
"""The HTTP adapter and apprise's logger are shared by all threads, and find their delivery here."""


@cache
def _build_http_adapter_class() -> Any:
    """Return an HTTP adapter that trusts the system's certificate authorities and records failures."""
    import requests

    class Adapter(requests.adapters.HTTPAdapter):
        def build_connection_pool_key_attributes(
            self, request: Any, verify: Any, cert: Any = None
        ) -> Any:
            host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
            # Only without `verify=no` and REQUESTS_CA_BUNDLE.
            if verify is True and host["scheme"] == "https":
                return host, {**pool, "ssl_context": create_tls_context(None)}
            return host, pool

        def send(self, request: Any, *args: Any, **kwargs: Any) -> requests.Response:
            delivery = _current_delivery.get()
            if delivery is None:
                return super().send(request, *args, **kwargs)
            place = urlsplit(request.url)
            where = place.hostname or ""  # the rest is often a password
            if delivery.is_probe:
                request = requests.Request("HEAD", f"{place.scheme}://{place.netloc}/").prepare()
            try:
                answer = super().send(request, *args, **kwargs)
            except requests.RequestException as error:
                seconds = kwargs.get("timeout") or 0
                seconds = max(seconds) if isinstance(seconds, tuple) else seconds
                first: BaseException = error  # urllib3 puts wrappers without a cause around it
                while first.__context__ is not None:
                    first = first.__context__
                delivery.causes.append(
                    describe_network_error(first, seconds, where).replace("\n", "; ")
                )
                raise
            if not answer.ok and not delivery.is_probe:
                wrong = "; correct its URL in `notify.to`" if answer.status_code < 500 else ""
                delivery.causes.append(f"{where} answers {answer.status_code}{wrong}")
            return answer

    return Adapter


class _LibraryOverrides:
    """Installs rotator's HTTP adapter and connector process-wide while any delivery is in progress.

    apprise has a setting for neither: it creates a requests session or an SMTP client for each
    message. Deliveries are counted rather than serialized, so that a slow destination does not
    block other threads.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._deliveries = 0
        self._restore = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._deliveries:
                self._install()
            self._deliveries += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._deliveries -= 1
            if not self._deliveries:
                self._restore.close()

    def _install(self) -> None:
        import requests
        import urllib3.util.connection

        for module, name, replacement in (
            (requests.sessions, "HTTPAdapter", _build_http_adapter_class()),
            (urllib3.util.connection, "create_connection", connect),  # used by requests
            (socket, "create_connection", connect),  # used by smtplib
        ):
            self._restore.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, replacement)


class _FailureLogHandler(logging.Handler):
    """Records what apprise logs about a failure, without any word of the destination's URL."""

    def emit(self, record: logging.LogRecord) -> None:
        delivery = _current_delivery.get()
        if delivery is None or delivery.is_probe:  # a probe's response says nothing about messages
            return
        # Words such as "mailto" and "from" are no secrets.
        hidden = unquote(re.sub(r"^\w+:|[?&][^=&]*=", " ", delivery.url.reveal())).lower()
        said = record.getMessage()
        if "://" not in said:
            said = re.sub(r"\w{4,}", lambda it: MASK if it[0].lower() in hidden else it[0], said)
            delivery.causes.append(sanitize_message(said))


_LIBRARY_OVERRIDES = _LibraryOverrides()
_FAILURE_LOG_HANDLER = _FailureLogHandler(logging.WARNING)


@contextmanager
def _delivery_scope(url: Secret, *, probe: bool = False) -> Iterator[list[str]]:
    """Route apprise's requests and log messages in this block to one delivery. Yield its causes."""
    log = logging.getLogger("apprise")
    # No other handler may see apprise's messages, because they can contain the URL.
    log.handlers, log.propagate = [_FAILURE_LOG_HANDLER], False
    log.setLevel(logging.WARNING)
    delivery = _Delivery(url, probe)
    token = _current_delivery.set(delivery)
    try:
        with _LIBRARY_OVERRIDES:
            yield delivery.causes
    finally:
        _current_delivery.reset(token)


def _load_destination(url: Secret) -> tuple[Any, list[str]]:
    """Return apprise for one destination, or None and the causes if the URL is invalid."""
    import apprise

    # apprise 1 would lose `_current_delivery` in its thread pool.
    receiver = apprise.Apprise(asset=apprise.AppriseAsset(async_mode=False))
    with _delivery_scope(url) as causes:
        if not receiver.add(url.reveal()):
            return None, causes
    for service in receiver:
        if service.overflow_mode == apprise.OverflowMode.UPSTREAM:  # Discord refuses it
            modes, short = apprise.OverflowMode, service.body_maxlen <= _MAX_PAGER_BODY_CHARS
            service.overflow_mode = modes.TRUNCATE if short else modes.SPLIT
    return receiver, causes


class Notifier:
    """Sends a message to every receiver."""

    def __init__(self, read_destinations: Callable[[], Iterable[Secret]]) -> None:
        """Remember how to read the receivers' URLs."""
        self._read_destinations = read_destinations

    def send(self, title: str, text: str, *, is_last_attempt: bool = True) -> str:
        """Send a message, and return which receivers did not take it, or "". This may take long.

        With `last`, who refuses the message gets a short one instead.

        Raises:
            Refused: apprise is missing, or the receivers cannot be read.
            Transient: no receiver took it.
        """
        missed, number = [], 0
        for number, url in enumerate(self._read_urls(), 1):
            receiver, problems = _load_destination(url)
            if receiver is None:
                missed.append(
                    ": ".join((f"receiver {number} {_INVALID_URL_MESSAGE}", *problems[:1]))
                )
                continue
            with _delivery_scope(url) as causes:
                delivered = any(
                    receiver.notify(body=body, title=title, body_format="text")
                    for body in ((text, _FALLBACK_MESSAGE) if is_last_attempt else (text,))
                )
            if not delivered:
                failure = f"receiver {number} did not take the message"
                missed.append(": ".join((failure, *(problems + causes)[:1])))
        if missed and len(missed) == number:
            raise TransientError(
                "notify", "send", f"{', '.join(missed)}\n`rotator notify test` tries again"
            )
        return ", ".join(missed)

    def probe_destinations(self) -> Iterator[str]:
        """Yield which receivers surely get no message, and why. None is sent.

        Raises:
            Refused: as `send`.
        """
        for number, url in enumerate(self._read_urls(), 1):
            receiver, problems = _load_destination(url)
            if receiver is None:
                yield ": ".join((f"receiver {number} {_INVALID_URL_MESSAGE}", *problems[:1]))
            elif all(hasattr(sys.modules[type(each).__module__], "requests") for each in receiver):
                with _delivery_scope(
                    url, probe=True
                ) as causes:  # others, such as mail, would send it
                    receiver.notify(body="-", body_format="text")
                if causes:
                    yield f"receiver {number} cannot be reached: {causes[0]}"

    def _read_urls(self) -> tuple[Secret, ...]:
        try:
            import apprise  # noqa: F401 - only checks that it is installed
        except ImportError:
            raise RejectedError(
                "notify", "send", f"apprise is missing; {APPRISE_INSTALL_HINT}"
            ) from None
        try:
            return tuple(self._read_destinations())
        except ConfigurationError as error:
            raise RejectedError("notify", "read the receivers", str(error)) from None
