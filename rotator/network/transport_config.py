"""The proxy and the certificate authorities through which a client reaches one service."""

from __future__ import annotations

import ssl
from base64 import b64encode
from functools import cached_property
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit

from rotator.errors import ConfigurationError
from rotator.network.tls import create_tls_context
from rotator.network.urls import format_origin, is_http_url


class TransportConfig:
    """How a service is reached: whom to trust, and by which proxy.

    Attributes:
        description: the service, and the proxy before it, for messages.
        proxy_origin: URL of an HTTP proxy, without its password, or None.
        proxy_headers: what only the proxy gets: the password.
        proxy_url: the proxy's URL as it was given, with its password.
    """

    def __init__(self, service: str, address: str, ca_cert: Path | None, proxy: str | None) -> None:
        """Check the settings; nothing is sent.

        Raises:
            ConfigurationError: the authorities or the proxy cannot be used.
        """
        self.description, self.proxy_origin, self.proxy_headers = (
            format_origin(address),
            None,
            dict[str, str](),
        )
        self._ca_cert, self.proxy_url = ca_cert, proxy
        if proxy is not None:
            if not is_http_url(proxy):  # the URL is not repeated: it may hold a password
                told = "must be http://HOST:PORT or http://USER:PASSWORD@HOST:PORT"
                raise ConfigurationError((f"{service}.proxy: {told}",))
            self.proxy_origin = format_origin(proxy)
            self.description += f" through {self.proxy_origin}"
            if login := urlsplit(proxy).netloc.rpartition("@")[0]:
                word = b64encode(unquote_to_bytes(login)).decode()
                self.proxy_headers["Proxy-Authorization"] = f"Basic {word}"
        told = ""
        try:
            if ca_cert is not None:  # this machine's take a while, so they are read when needed
                self.tls_context  # noqa: B018
        except ssl.SSLError:
            told = "is not a usable PEM certificate"
        except OSError as error:
            told = error.strerror or "cannot be read"
        if told:
            raise ConfigurationError((f"{service}.ca_cert: {ca_cert}: {told}",))

    @cached_property
    def tls_context(self) -> ssl.SSLContext:
        return create_tls_context(self._ca_cert)
