"""Routes and authenticates the API's requests, gives each a thread, and encodes the responses."""

import asyncio
import logging
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future
from urllib.parse import unquote

from rotator.config.api_token import find_api_token_problem
from rotator.core.customers.requests import RefusalCode, RefusalError
from rotator.core.reasons import Reason
from rotator.core.target import CustomerRef
from rotator.daemon.controller.state import DaemonState
from rotator.errors import RotatorError
from rotator.redaction import mask_keys
from rotator.secret import Secret
from rotator.web.api import schemas
from rotator.web.api.handlers import WRITE_SECONDS, ApiHandlers
from rotator.web.api.routes import ERRORS, ROUTES, Route, build_openapi, encode_json
from rotator.web.app import WebRequest, WebResponse

_log = logging.getLogger(__name__)

MAX_REQUESTS = 128
"""How many requests may be in progress."""

_MAX_SECONDS = WRITE_SECONDS + 2
"""A request whose call hangs is answered then, before the server aborts its connection."""

_DISCARD_HINT = '; to allow that, send "discard_credit": true'
_RETRY = {"Retry-After": "1"}
_ERROR_HEADERS = {401: {"WWW-Authenticate": "Bearer"}, 429: _RETRY, 503: _RETRY}


class CustomerApi:
    """Responds to the requests below ``/v1/``, without ever blocking the server's event loop."""

    def __init__(
        self,
        state: DaemonState,
        handlers: ApiHandlers,
        read_token: Callable[[], Secret],
        read_allowances_token: Callable[[], Secret] | None,
    ) -> None:
        self._state = state
        self._handlers = handlers
        self._read_token = read_token
        self._read_allowances_token = read_allowances_token
        self._places = threading.Semaphore(MAX_REQUESTS)
        self._openapi = _build_json(200, build_openapi())

    async def respond(self, request: WebRequest) -> WebResponse:
        """Return the response to a request whose path is not decoded."""
        matches = {
            route.method: (route, found) for route in ROUTES if (found := route.match(request.path))
        }
        route, found = matches.get(request.method, (None, None))
        is_document = request.path == "/v1/openapi.json"
        if route and found:
            response = await self._run_in_thread(lambda: self._serve(request, route, found))
        elif is_document and request.method == "GET":
            response = self._openapi
        elif allowed := "GET" if is_document else ", ".join(matches):
            response = _build_error("method_not_allowed", f"use {allowed}", Allow=allowed)
        else:
            response = _build_error(
                "not_found",
                "there is no such route: /v1/openapi.json lists them, and none ends with a slash",
            )
        self._state.api_requests[route.name if route else "other", str(response.status)] += 1
        return response

    async def _run_in_thread(self, work: Callable[[], WebResponse]) -> WebResponse:
        if not self._places.acquire(blocking=False):
            return _build_error("too_many_requests", "too many requests are in progress: repeat it")
        future: Future[WebResponse] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(work())
            finally:
                self._places.release()

        # Not an executor, whose threads would keep the process alive while the store hangs.
        threading.Thread(target=run, name="api", daemon=True).start()
        try:
            return await asyncio.wait_for(asyncio.wrap_future(future), _MAX_SECONDS)
        except TimeoutError:
            return _build_error(
                "unavailable", "the store or OpenRouter is slow: repeat the request"
            )

    def _serve(self, request: WebRequest, route: Route, path: re.Match[str]) -> WebResponse:
        """Return the response to a request, and never raise."""
        try:
            self._authenticate(request)
            parsed = route.parse(request.query, request.body)
            customer = CustomerRef(unquote(path["group"]), unquote(path.groupdict().get("id", "")))
            result = self._handlers.handle(route, customer, parsed)
        except RefusalError as refusal:
            hint = _DISCARD_HINT if refusal.code == "credit_would_be_lost" else ""
            return _build_error(refusal.code, refusal.message + hint)
        except (RotatorError, TimeoutError) as error:
            cause = str(error) or "timed out"
            _log.warning("failed to serve an API request: %s", cause, extra={"route": route.name})
            return _build_error("unavailable", "repeat the request; rotator's log has the cause")
        except Exception as error:  # noqa: BLE001 - one failed request must not stop the server
            fields = {"route": route.name, "reason": Reason.DEFECT}
            _log.error(
                "unexpected %s in the API", type(error).__name__, exc_info=True, extra=fields
            )
            return _build_error("internal_error", "rotator's log has the cause")
        is_pending = isinstance(result, schemas.Customer) and result.pending is not None
        return _build_json(202 if is_pending else route.status, result)

    def _authenticate(self, request: WebRequest) -> None:
        token = self._read_token()
        allowances = self._read_allowances_token() if self._read_allowances_token else None
        if problem := find_api_token_problem(token, allowances):
            raise RefusalError("unavailable", f"http.api.token {problem}: replace it")
        if not request.has_token(token):
            message = (
                "the token is missing or wrong: send http.api.token as Authorization: Bearer TOKEN"
            )
            raise RefusalError("unauthorized", message)


def _build_json(status: int, document: object, **headers: str) -> WebResponse:
    return WebResponse(
        status, encode_json(document), {"Content-Type": "application/json", **headers}
    )


def _build_error(code: RefusalCode, message: str, **headers: str) -> WebResponse:
    status, _ = ERRORS[code]
    error = schemas.Error(schemas.ErrorDetail(code, mask_keys(message)))
    return _build_json(status, error, **_ERROR_HEADERS.get(status, {}), **headers)
