"""Turns a library's network exception into an error message with a cause and a next step.

The libraries' exceptions hold the request with its token and body, and some print them. For that
reason no such exception leaves an adapter, and none is quoted.
"""

from __future__ import annotations

import os
import re
import socket
import ssl

from rotator.network.connector import ResolutionTimeoutError

_UNTRUSTED_CA_CODES = {18, 19, 20, 21}
"""OpenSSL's verification codes for a certificate that no trusted authority has signed."""

_HOSTNAME_MISMATCH_CODES = {62, 64}
"""OpenSSL's verification codes for a certificate issued for another host name or IP address."""


def describe_network_error(
    error: BaseException, timeout_seconds: float, endpoint: str, config_table: str = ""
) -> str:
    """Return the cause of a network error and, on a second line, the next step.

    The whole exception chain is examined, and the innermost recognized cause is reported.

    Args:
        error: the exception that a client library raised.
        timeout_seconds: the timeout of the call.
        endpoint: the host or URL to name in the message.
        config_table: the configuration table with `proxy` and `ca_cert` for this endpoint, or "".
    """
    message = f"{endpoint}: the connection closed without a complete HTTP response"
    advice = "check the address and this machine's network"
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            message = f"{endpoint}: certificate verification failed: {cause.verify_message}"
            advice = "renew the server's certificate, or check the address"
            if cause.verify_code in _UNTRUSTED_CA_CODES:
                advice = "add the issuing CA to this machine's trust store (ca-certificates)"
                advice += f", or set {config_table}.ca_cert" if config_table else ""
            elif cause.verify_code in _HOSTNAME_MISMATCH_CODES and config_table == "vault":
                advice = (
                    "check the address, or set vault.tls_server_name to the name in the certificate"
                )
        elif isinstance(cause, ResolutionTimeoutError):
            message = f"{endpoint}: DNS lookup timed out after {timeout_seconds:.3g} s"
            advice = "check that this machine can reach its DNS servers"
        elif isinstance(cause, socket.gaierror):
            message = f"{endpoint}: the host name cannot be resolved"
        elif isinstance(cause, ssl.SSLError) and cause.reason:
            message = f"{endpoint}: TLS failed: {cause.reason.replace('_', ' ').lower()}"
        elif isinstance(cause, OSError) and cause.errno:
            message = f"{endpoint}: {os.strerror(cause.errno).lower()}"
            is_loopback = re.search(r"(^|/)(127\.|localhost\b|\[::1])", endpoint)
            if is_loopback and isinstance(cause, ConnectionRefusedError):
                advice = "check the address, or start the service; in a container, localhost is the container itself"
        elif proxy_status := _parse_proxy_status(cause):
            message = f"{endpoint}: the proxy returned HTTP {proxy_status}"
            if proxy_status == "407":
                message += " (proxy credentials are missing or invalid)"
                advice = "put the proxy's URL with user name and password into "
                advice += (
                    f'a file, and set {config_table}.proxy = {{ file = "/PATH" }}'
                    if config_table
                    else "HTTPS_PROXY"
                )
        elif "Timeout" in type(cause).__name__:  # each library has its own
            message = f"{endpoint} did not respond within {timeout_seconds:.3g} s"
        cause = cause.__cause__ or cause.__context__
    return f"{message}\n{advice}"


def _parse_proxy_status(error: BaseException) -> str | None:
    """Return the HTTP status with which a proxy rejected a tunnel, or None for any other error."""
    if not isinstance(error, OSError) and type(error).__name__ != "ProxyError":
        return None
    match = re.match(r"(?:Tunnel connection failed: )?([345]\d\d)\b", str(error))
    return match and match[1]
