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
"""OpenSSL's codes for a certificate that nobody signed whom we trust."""

_HOSTNAME_MISMATCH_CODES = {62, 64}
"""OpenSSL's codes for a certificate of another host name or IP address."""


def describe_network_error(
    error: BaseException, timeout_seconds: float, endpoint: str, config_table: str = ""
) -> str:
    """Say in our own words why a call failed, and in a second line what to do. The first cause counts.

    Args:
        error: what a library raised.
        timeout_seconds: the time that the call had.
        endpoint: who was called.
        config_table: where the configuration has `proxy` and `ca_cert` for it, if it has.
    """
    told = f"{endpoint}: the connection ended without a whole HTTP answer"
    to_do = "correct that address, or this machine's network"
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            told = f"{endpoint}: the server's certificate is not accepted: {cause.verify_message}"
            to_do = "renew it, or correct that address"
            if cause.verify_code in _UNTRUSTED_CA_CODES:
                to_do = "install its authority, such as your company's, on this machine (ca-certificates)"
                to_do += f", or set {config_table}.ca_cert" if config_table else ""
            elif cause.verify_code in _HOSTNAME_MISMATCH_CODES and config_table == "vault":
                to_do = "correct that address, or set vault.tls_server_name to the name in the certificate"
        elif isinstance(cause, ResolutionTimeoutError):
            told = f"{endpoint}: DNS lookup timed out after {timeout_seconds:.3g} s"
            to_do = "check that this machine can reach its DNS servers"
        elif isinstance(cause, socket.gaierror):
            told = f"{endpoint}: the host name cannot be resolved"
        elif isinstance(cause, ssl.SSLError) and cause.reason:
            told = f"{endpoint}: TLS failed: {cause.reason.replace('_', ' ').lower()}"
        elif isinstance(cause, OSError) and cause.errno:
            told = f"{endpoint}: {os.strerror(cause.errno).lower()}"
            here = re.search(r"(^|/)(127\.|localhost\b|\[::1])", endpoint)
            if here and isinstance(cause, ConnectionRefusedError):
                to_do = "correct that address, or start the service there; in a container, it is the container itself"
        elif refused := _parse_proxy_status(cause):
            told = f"{endpoint}: the proxy answers {refused}"
            if refused == "407":
                told += ", so it wants a user name and a password, or other ones"
                to_do = "put the proxy's URL with both into "
                to_do += (
                    f'a file, and set {config_table}.proxy = {{ file = "/PATH" }}'
                    if config_table
                    else "HTTPS_PROXY"
                )
        elif "Timeout" in type(cause).__name__:  # each library has its own
            told = f"{endpoint} did not answer within {timeout_seconds:.3g} s"
        cause = cause.__cause__ or cause.__context__
    return f"{told}\n{to_do}"


def _parse_proxy_status(error: BaseException) -> str | None:
    """Return the status with which a proxy refused to pass on a connection."""
    if not isinstance(error, OSError) and type(error).__name__ != "ProxyError":
        return None
    found = re.match(r"(?:Tunnel connection failed: )?([345]\d\d)\b", str(error))
    return found and found[1]
