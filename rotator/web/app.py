"""Which request gets which response. Knows nothing of sockets."""

from __future__ import annotations

import ipaddress
import json
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from hmac import compare_digest
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl

from rotator.core.formatting import format_timestamp
from rotator.core.reasons import Severity
from rotator.daemon.controller.state import DaemonState
from rotator.errors import ConfigurationError, ServiceError
from rotator.secret import Secret
from rotator.web.audit_recorder import AuditRecorder
from rotator.web.overview import OverviewCache

if TYPE_CHECKING:
    from rotator.web.metrics import MetricsCollector
    from rotator.web.page import StatusPage

_log = logging.getLogger(__name__)

_COMMON_HEADERS = {"X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}

_PAGE_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; "
        "base-uri 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Permissions-Policy": "camera=(), geolocation=(), microphone=()",
    "Referrer-Policy": "no-referrer",
    "X-Frame-Options": "DENY",
}

_MAX_QUERY_PARAMETERS = 10


@dataclass(frozen=True, slots=True)
class WebRequest:
    """What matters of a request.

    Attributes:
        method: in capitals.
        path: decoded, without the query.
        query: what follows the question mark, not decoded.
        host: the ``Host`` header, or "".
        authorization: the header of this name, or "".
    """

    method: str
    path: str
    query: str = ""
    host: str = ""
    authorization: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class WebResponse:
    """A response. Headers that every response has are added to the given ones."""

    status: int
    body: bytes
    headers: dict[str, str] = field(default_factory=dict)

    def all_headers(self) -> dict[str, str]:
        """Return every header to be sent."""
        length = {"Content-Length": str(len(self.body))}
        return (
            {"Content-Type": "text/plain; charset=utf-8"} | _COMMON_HEADERS | self.headers | length
        )


class WebApp:
    """Responds with what the daemon knows. It asks neither Vault nor OpenRouter.

    The metrics and the page are loaded when they are first asked for, so that the daemon starts
    as quickly with a server as without one.
    """

    def __init__(
        self,
        state: DaemonState,
        recorder: AuditRecorder,
        *,
        host: str,
        page: bool,
        token: Callable[[], Secret] | None = None,
    ) -> None:
        """Take what the responses are made from.

        Args:
            state: how the process is doing.
            recorder: has heard the audit trail.
            host: the configured address. The page may be asked for under it.
            page: whether the status page is served.
            token: returns with what a web application may ask what customers have spent; None for nobody.
        """
        self._state = state
        self._recorder = recorder
        self._host = host.lower()
        self._is_page_enabled = page
        self._read_allowance_token = token
        self._overview_cache = OverviewCache(state)
        self._metrics: MetricsCollector | None = None
        self._page: StatusPage | None = None

    def respond(self, request: WebRequest) -> WebResponse:
        """Return the response; never raises."""
        if request.method not in ("GET", "HEAD"):
            return WebResponse(405, b"only GET and HEAD\n", {"Allow": "GET, HEAD"})
        try:
            return self._route(request)
        except Exception as error:  # noqa: BLE001 - one broken response must not end the server
            _log.error("%s for %s", type(error).__name__, request.path, exc_info=True)
            return WebResponse(500, b"internal error\n")

    def _route(self, request: WebRequest) -> WebResponse:
        match request.path:
            case "/healthz":
                trouble = self._state.unhealthy_reason()
                if trouble is None:
                    return WebResponse(200, b"ok\n")
                return WebResponse(503, f"{trouble}\n".encode(errors="backslashreplace"))
            case "/readyz":
                if self._state.context is not None:
                    return WebResponse(200, b"ok\n")
                return WebResponse(503, b"not logged in to Vault yet\n")
            case "/metrics":
                from rotator.web import metrics

                if self._metrics is None:
                    self._metrics = metrics.MetricsCollector(
                        self._state, self._recorder, self._overview_cache
                    )
                return WebResponse(
                    200, self._metrics.render(), {"Content-Type": metrics.CONTENT_TYPE}
                )
        kind, _, name = request.path[1:].partition("/")
        if kind == "allowances" and self._read_allowance_token is not None:
            return self._serve_allowance(request, self._read_allowance_token, name)
        if not self._is_page_enabled:
            why = b"the status page is off; turn it on with page = true in [http]\n"
            return WebResponse(404, why if request.path == "/" else b"not found\n")
        if not self._is_allowed_host(request.host):
            why = b"use an IP address or localhost to see this page, not a host name\n"
            return WebResponse(421, why)
        return self._serve_page_or_asset(request)

    def _serve_allowance(
        self, request: WebRequest, read: Callable[[], Secret], name: str
    ) -> WebResponse:
        """Say what a target has spent of its limit, as the last listing showed it."""
        try:
            token = read()
        except (ConfigurationError, ServiceError) as error:
            _log.error("http.allowances cannot be read: %s", error)
            return WebResponse(503, b"the token of http.allowances cannot be read\n")
        given = Secret(request.authorization.removeprefix("Bearer "))
        if not compare_digest(given.sha256(), token.sha256()):
            why = b"send the token of http.allowances: Authorization: Bearer ...\n"
            return WebResponse(401, why, {"WWW-Authenticate": "Bearer"})
        use, at = self._state.budget_usage.get(name), self._state.budget_usage_at
        if at is None:
            return WebResponse(
                503, b"not known yet: try again in a minute\n", {"Retry-After": "60"}
            )
        if use is None:
            return WebResponse(404, b"no such target, or its key is being prepared\n")
        spent = {"spent": round(use.spent_this_month, 6), "limit": None, "until": None}
        shown = use.allowance.to_json() if use.allowance is not None else spent
        body = json.dumps({"at": format_timestamp(at), **shown}).encode()
        return WebResponse(200, body, {"Content-Type": "application/json"})

    def _serve_page_or_asset(self, request: WebRequest) -> WebResponse:
        from rotator.web import page

        if request.path == "/":
            if self._page is None:
                self._page = page.StatusPage(self._state, self._recorder, self._overview_cache)
            try:
                query = dict(parse_qsl(request.query, max_num_fields=_MAX_QUERY_PARAMETERS))
            except ValueError:
                return WebResponse(400, b"too many parameters\n")
            return WebResponse(200, self._page.render(query), _PAGE_HEADERS)
        sheet = page.read_stylesheet()
        if request.path == f"/{page.stylesheet_filename(sheet)}":
            kept = {"Cache-Control": "public, max-age=31536000, immutable"}
            return WebResponse(200, sheet, {"Content-Type": "text/css; charset=utf-8"} | kept)
        for tone in Severity:
            if request.path == f"/icon-{tone}.svg":
                kept = {"Cache-Control": "public, max-age=3600"}
                return WebResponse(
                    200, page.render_icon(tone), {"Content-Type": "image/svg+xml"} | kept
                )
        return WebResponse(404, b"not found\n")

    def _is_allowed_host(self, host: str) -> bool:
        """Tell whether a browser asks for us under a name that no stranger can control.

        The page of another site can make a name of its own lead to this address (DNS rebinding),
        but it cannot make a browser send an address, or our own name, as ``Host``.
        """
        name, _, port = host.rpartition(":")
        if not name or not port.isdigit():
            name = host
        name = name.strip("[]").lower()
        if name in ("localhost", self._host):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True
