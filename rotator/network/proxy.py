"""The proxy and the certificate authorities through which a client reaches one service."""

from __future__ import annotations

import ssl
from base64 import b64encode
from functools import cached_property
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit

from rotator.errors import ConfigurationError
from rotator.network.tls import tls_context
from rotator.network.urls import is_http, origin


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
