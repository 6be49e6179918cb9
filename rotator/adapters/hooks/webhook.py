"""Sends a hook's signed HTTP request."""

import hashlib
import hmac
import json
from collections.abc import Callable, Mapping
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from string import punctuation
from urllib.parse import quote, urlsplit

from rotator import __version__
from rotator.config import SecretSource
from rotator.config.targets import HookTable
from rotator.core.target import HookFacts
from rotator.errors import ConfigurationError, TransientError
from rotator.network.connector import TCP_NODELAY, connect
from rotator.network.deadline import DeadlineResponse
from rotator.network.failures import describe_network_error
from rotator.network.tls import create_tls_context
from rotator.network.urls import parse_host_and_port
from rotator.ports import Clock
from rotator.secret import Secret

SIGNATURE_HEADER = "X-Rotator-Signature"
"""The webhook header that contains ``sha256=`` and the hex HMAC of the body."""


class _HookConnection(HTTPConnection):
    """An HTTP connection with rotator's connector, and one deadline for the whole response."""

    response_class = DeadlineResponse

    def connect(self) -> None:
        self.sock = connect((self.host, self.port), self.timeout, socket_options=[TCP_NODELAY])


class _HookTlsConnection(HTTPSConnection, _HookConnection):
    """The TLS variant. With this base order, `HTTPSConnection` wraps `_HookConnection`'s socket."""


def call_webhook(
    url: str,
    table: HookTable,
    facts: HookFacts,
    clock: Clock,
    read_secret: Callable[[SecretSource, str], Secret],
) -> None:
    """POST the facts as JSON, signed if the hook has a secret. Only a 2xx is a success."""
    timeout = table.timeout.total_seconds()
    body = json.dumps(facts).encode()
    host = urlsplit(url).hostname or ""
    headers = {"Content-Type": "application/json", "User-Agent": f"rotator/{__version__}"}
    if table.secret is not None:
        try:
            key = read_secret(table.secret, "hook.secret").reveal().encode()
        except ConfigurationError as error:
            raise TransientError("hook", host, error.summary, error.advice) from None
        digest = hmac.new(key, body, hashlib.sha256).hexdigest()
        headers[SIGNATURE_HEADER] = f"sha256={digest}"
    try:
        status = _post_request(url, body, headers, timeout, clock)
    except (OSError, HTTPException) as error:
        # Name only the host, because the rest of a webhook URL is often a credential.
        problem = describe_network_error(error, timeout, host)
        raise TransientError("hook", "request", *problem) from None
    # A redirect is a failure too, because following it would drop the request body.
    if not 200 <= status < 300:
        raise TransientError("hook", host, f"HTTP {status}")


def _post_request(
    url: str, body: bytes, headers: Mapping[str, str], timeout: float, clock: Clock
) -> int:
    """Send a POST request without a proxy, and return the response's status.

    Raises:
        OSError, HTTPException: the request failed, or the response did not arrive within the
            timeout. A response that trickles in does not extend the timeout.
    """
    parts = urlsplit(url)
    deadline = clock.monotonic() + timeout
    host, port = parse_host_and_port(url)
    connection = _HookConnection(host, port, timeout)
    if parts.scheme == "https":
        context = create_tls_context(None)
        connection = _HookTlsConnection(host, port, timeout=timeout, context=context)
    with closing(connection):
        connection.connect()
        connection.sock.settimeout(max(0.001, deadline - clock.monotonic()))
        query = f"?{parts.query}" if parts.query else ""
        # http.client rejects spaces and non-ASCII characters. Existing escapes are kept.
        target = quote(f"{parts.path or '/'}{query}", safe=punctuation)
        connection.request("POST", target, body, dict(headers))
        return connection.getresponse().status
