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
    """The proxy and TLS settings for one service.

    Attributes:
        description: the service's origin, and its proxy if there is one, for messages.
        proxy_origin: the URL of the HTTP proxy without credentials, or None.
        proxy_headers: the headers that are sent only to the proxy, with its credentials.
        proxy_url: the proxy's URL as configured, including credentials.
    """

    def __init__(self, service: str, address: str, ca_cert: Path | None, proxy: str | None) -> None:
        """Validate the settings, without connecting.

        Raises:
            ConfigurationError: the CA certificates cannot be loaded, or the proxy URL is invalid.
        """
        self.description, self.proxy_origin, self.proxy_headers = (
            format_origin(address),
            None,
            dict[str, str](),
        )
        self._ca_cert, self.proxy_url = ca_cert, proxy
        if proxy is not None:
            if not is_http_url(proxy):  # do not quote the URL, which may contain a password
                problem = "must be http://HOST:PORT or http://USER:PASSWORD@HOST:PORT"
                raise ConfigurationError((f"{service}.proxy: {problem}",))
            self.proxy_origin = format_origin(proxy)
            self.description += f" through {self.proxy_origin}"
            if login := urlsplit(proxy).netloc.rpartition("@")[0]:
                encoded_login = b64encode(unquote_to_bytes(login)).decode()
                self.proxy_headers["Proxy-Authorization"] = f"Basic {encoded_login}"
        problem = ""
        try:
            # Load configured certificates now to report errors early. The system's trust store is
            # slow to load, so it waits until first use.
            if ca_cert is not None:
                self.tls_context  # noqa: B018
        except ssl.SSLError:
            problem = "is not a usable PEM certificate"
        except OSError as error:
            problem = error.strerror or "cannot be read"
        if problem:
            raise ConfigurationError((f"{service}.ca_cert: {ca_cert}: {problem}",))

    @cached_property
    def tls_context(self) -> ssl.SSLContext:
        """The TLS context that trusts the configured authorities. It is created on first use."""
        return create_tls_context(self._ca_cert)
