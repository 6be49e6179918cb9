"""The proxy and the certificate authorities through which a client reaches one service."""

import os
import ssl
from base64 import b64encode
from functools import cached_property
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit
lazy from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]  # not in typeshed

from rotator.errors import ConfigurationError, Problem
from rotator.network.failures import NetworkAdvice, build_setting_advice, describe_network_error
from rotator.network.tls import (
    create_tls_context,
    describe_authorities_error,
    locate_authorities,
    read_file_signature,
)
from rotator.network.urls import format_origin, is_http_url

_VARIABLES_BY_SCHEME = {"https": ("HTTPS_PROXY", "ALL_PROXY"), "http": ("HTTP_PROXY", "ALL_PROXY")}


class TransportConfig:
    """The proxy and TLS settings for one service.

    Attributes:
        description: the service's origin, and its proxy if there is one, for messages.
        proxy_origin: the URL of the HTTP proxy without credentials, or None.
        proxy_headers: the headers that are sent only to the proxy, with its credentials.
        proxy_url: the proxy's URL as configured, including credentials.
    """

    def __init__(
        self,
        service: str,
        address: str,
        ca_cert: Path | None,
        proxy: str | None,
        advice: NetworkAdvice | None = None,
    ) -> None:
        """Validate the settings, without connecting.

        Args:
            advice: what errors advise, or None to name the settings in the service's table.

        Raises:
            ConfigurationError: the CA certificates cannot be loaded, or the proxy URL is invalid.
        """
        self.description = format_origin(address)
        self.proxy_origin: str | None = None
        self.proxy_headers: dict[str, str] = {}
        self.proxy_url = proxy
        self._ca_cert = ca_cert
        self._signatures = {path: read_file_signature(path) for path in locate_authorities(ca_cert)}
        self._address = address
        self._advice = advice or build_setting_advice(service)
        # The configuration allows no proxy for Vault without TLS.
        self._can_add_proxy = proxy is None and (service != "vault" or address.startswith("https"))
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
        except OSError as error:
            problem = describe_authorities_error(error)
        if problem:  # raised here, so that the library's exception is not attached
            raise ConfigurationError((f"{service}.ca_cert: {ca_cert}: {problem}",))

    def is_outdated(self, proxy: str | None) -> bool:
        """Return whether the proxy's URL or the trusted certificates have changed."""
        return proxy != self.proxy_url or any(
            read_file_signature(path) != signature for path, signature in self._signatures.items()
        )

    def describe_error(self, error: BaseException, timeout_seconds: float) -> Problem:
        """Return the cause of a network error, and the next step.

        A proxy variable that other programs would use is named, but its value is never quoted.
        """
        cause, advice = describe_network_error(
            error, timeout_seconds, self.description, self._advice
        )
        if self._can_add_proxy and (variable := find_proxy_variable(self._address)):
            step = self._advice.use_proxy.format(variable=variable)
            advice += f". {variable} is set, but rotator ignores it: to use that proxy, {step}"
        return Problem(cause, advice)

    @cached_property
    def tls_context(self) -> ssl.SSLContext:
        """The TLS context that trusts the configured authorities. It is created on first use."""
        return create_tls_context(self._ca_cert)


def find_proxy_variable(url: str) -> str | None:
    """Return the name of the variable that sets a proxy for a URL, unless ``NO_PROXY`` exempts it."""
    parts = urlsplit(url)
    if proxy_bypass_environment(parts.netloc):
        return None
    upper_case = _VARIABLES_BY_SCHEME.get(parts.scheme, ())
    names = (spelling for name in upper_case for spelling in (name, name.lower()))
    return next((name for name in names if os.environ.get(name)), None)
