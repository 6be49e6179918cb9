"""Turns a library's network exception into an error message with a cause and a next step.

The libraries' exceptions hold the request with its token and body, and some print them. For that
reason no such exception leaves an adapter, and none is quoted.
"""

import os
import re
import socket
import ssl

from rotator.errors import Problem, iter_causes
from rotator.network.connector import ResolutionTimeoutError
from rotator.structs import Frozen

_UNTRUSTED_CA_CODES = {18, 19, 20, 21}
"""OpenSSL's verification codes for a certificate that no trusted authority has signed."""

_HOSTNAME_MISMATCH_CODES = {62, 64}
"""OpenSSL's verification codes for a certificate issued for another host name or IP address."""

_RENEW_ADVICE = "renew the server's certificate, or check the address"


class NetworkAdvice(Frozen):
    """How the operator changes the way to one endpoint. Each attribute is part of a sentence.

    Attributes:
        trust_ca: how to trust another certificate authority, or "" if there is no setting.
        use_proxy: how to use the proxy in the environment variable ``{variable}``.
        log_in: how to give the proxy a user name and a password.
        check_name: what to do about a certificate that was issued for another name.
    """

    trust_ca: str = ""
    use_proxy: str = ""
    log_in: str = "put the proxy's URL with user name and password into HTTPS_PROXY"
    check_name: str = _RENEW_ADVICE


OPTION_ADVICE = NetworkAdvice(
    trust_ca="name the CA's certificate with --ca-cert FILE",
    use_proxy='add --proxy "${variable}"',
    log_in="add the user name and password to the URL in --proxy",
)
"""The advice for a command that runs without a configuration."""

_NO_SETTINGS = NetworkAdvice()


def build_setting_advice(table: str) -> NetworkAdvice:
    """Return the advice for an endpoint whose configuration table has `proxy` and `ca_cert`."""
    return NetworkAdvice(
        trust_ca=f"set {table}.ca_cert",
        use_proxy=f"set {table}.proxy",
        log_in=(
            "put the proxy's URL with user name and password into a file, and set "
            f'{table}.proxy = {{ file = "/PATH" }}'
        ),
        check_name=(
            "check the address, or set vault.tls_server_name to the name in the certificate"
            if table == "vault"
            else _RENEW_ADVICE
        ),
    )


def describe_network_error(
    error: BaseException,
    timeout_seconds: float,
    endpoint: str,
    settings: NetworkAdvice = _NO_SETTINGS,
) -> Problem:
    """Return the cause of a network error, and the next step.

    The whole exception chain is examined, and the innermost recognized cause is reported.

    Args:
        error: the exception that a client library raised.
        timeout_seconds: the timeout of the call.
        endpoint: the host or URL to name in the message.
        settings: how to change the proxy and the certificate authorities for this endpoint.
    """
    message = f"{endpoint}: the connection closed without a complete HTTP response"
    advice = "check the address and this machine's network"
    for cause in iter_causes(error):
        if isinstance(cause, ssl.SSLCertVerificationError):
            message = f"{endpoint}: certificate verification failed: {cause.verify_message}"
            advice = _RENEW_ADVICE
            if cause.verify_code in _UNTRUSTED_CA_CODES:
                advice = "add the issuing CA to this machine's trust store (ca-certificates)"
                advice += f", or {settings.trust_ca}" if settings.trust_ca else ""
            elif cause.verify_code in _HOSTNAME_MISMATCH_CODES:
                advice = settings.check_name
        elif isinstance(cause, ResolutionTimeoutError):
            message = f"{endpoint}: DNS lookup timed out after {timeout_seconds:.3g} s"
            advice = "check that this machine can reach its DNS servers"
        elif isinstance(cause, socket.gaierror):
            message = f"{endpoint}: the host name cannot be resolved"
        elif isinstance(cause, ssl.SSLError) and cause.reason:
            reason = cause.reason.replace("_", " ").lower()
            message = f"{endpoint}: TLS failed: {reason}"
            advice = _advise_on_tls_failure(reason) or advice
        elif isinstance(cause, OSError) and cause.errno:
            message = f"{endpoint}: {os.strerror(cause.errno).lower()}"
            is_loopback = re.search(r"(^|/)(127\.|localhost\b|\[::1])", endpoint)
            if is_loopback and isinstance(cause, ConnectionRefusedError):
                advice = "check the address, or start the service; in a container, localhost is the container itself"
        elif proxy_status := _parse_proxy_status(cause):
            message = f"{endpoint}: the proxy returned HTTP {proxy_status}"
            if proxy_status == "407":
                message += " (proxy credentials are missing or invalid)"
                advice = settings.log_in
        elif "Timeout" in type(cause).__name__:  # each library has its own
            message = f"{endpoint} did not respond within {timeout_seconds:.3g} s"
    return Problem(message, advice)


def _advise_on_tls_failure(reason: str) -> str:
    """Return the next step for OpenSSL's reason, or "" if the reason suggests none."""
    if reason in ("wrong version number", "record layer failure"):
        return "that port does not use TLS: check it, or use http:// for a development server"
    if reason.endswith("alert certificate expired"):  # An alert comes from the server.
        return "renew rotator's client certificate"
    return ""


def _parse_proxy_status(error: BaseException) -> str | None:
    """Return the HTTP status with which a proxy rejected a tunnel, or None for any other error."""
    if not isinstance(error, OSError) and type(error).__name__ != "ProxyError":
        return None
    match = re.match(r"(?:Tunnel connection failed: )?([345]\d\d)\b", str(error))
    return match and match[1]
