"""Fault injection and request logging for the simulated APIs."""

import asyncio
import socket
import struct
import threading
import time
from collections.abc import Callable
from datetime import datetime
from email.utils import format_datetime
from enum import StrEnum
from fnmatch import fnmatchcase
from random import Random
from typing import Any

from msgspec import Struct, field
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send


class FaultKind(StrEnum):
    """The way in which a request fails."""

    LATENCY = "latency"
    """The request is delayed for `seconds`, or until the faults are cleared.

    The delay comes before the request takes effect or, with `effect`, after it. The request takes
    effect even if the client gives up during the delay.
    """
    ERROR = "error"
    """The response has `status`, and either `body` or the API's usual error body.

    Status 307 imitates a Vault standby node that redirects to the active node. The redirect points
    to the same URL.
    """
    RATE_LIMIT = "rate_limit"
    """The response is a 429, with a `Retry-After` header unless `retry_after` is None."""
    HTML = "html"
    """The response has `status` and an HTML error page, like a response from a proxy."""
    CUT = "cut"
    """The connection is closed without a response. With `reset`, it is closed by a TCP reset."""
    TRUNCATE = "truncate"
    """The request takes effect, and the connection is closed halfway through the response."""


class Fault(Struct, frozen=True, kw_only=True):
    """A fault to inject: which requests it affects, how often, and how.

    If several faults match a request, all LATENCY faults and the first other fault are triggered.
    """

    kind: FaultKind
    api: str = "*"
    """`openrouter`, `vault` or `*`."""
    method: str = "*"
    path: str = "*"
    """A glob pattern for the URL path, such as `/api/v1/keys*`. `*` also matches slashes."""
    count: int | None = 1
    """The maximum number of requests to affect, or None for no maximum."""
    probability: float = 1.0
    seed: int = 0
    effect: bool = False
    """Whether the API processes the request before the fault occurs."""
    status: int = 500
    body: str | None = None
    retry_after: int | None = 1
    seconds: float = 1.0
    reset: bool = False


class _Rule(Struct):
    """An added fault, with its hit count and its own seeded random number generator."""

    fault: Fault
    random: Random
    hits: int = 0
    enabled: bool = True

    def matches(self, api: str, method: str, path: str) -> bool:
        """Return whether the fault should affect this request. The hit is not counted here."""
        fault = self.fault
        return (
            self.enabled
            and (fault.count is None or self.hits < fault.count)
            and fault.api in {"*", api}
            and fault.method in {"*", method}
            and fnmatchcase(path, fault.path)
            and (fault.probability == 1 or self.random.random() < fault.probability)
        )

    async def wait(self) -> None:
        """Sleep for the fault's delay, or until the fault is cleared."""
        end = time.monotonic() + self.fault.seconds
        while self.enabled and time.monotonic() < end:  # noqa: ASYNC110 - another thread disables the rule
            await asyncio.sleep(0.01)


class Faults:
    """The thread-safe set of active faults."""

    def __init__(self) -> None:
        self._rules: list[_Rule] = []
        self._lock = threading.Lock()

    def add(self, fault: Fault) -> int:
        """Activate a fault and return its number, for use with `hits`."""
        with self._lock:
            self._rules.append(_Rule(fault, Random(fault.seed)))
            return len(self._rules) - 1

    def clear(self) -> None:
        """Deactivate all faults and release delayed requests. The hit counts are kept."""
        with self._lock:
            for rule in self._rules:
                rule.enabled = False

    def hits(self, number: int) -> int:
        """Return the number of requests that a fault has affected."""
        return self._rules[number].hits

    def trigger(self, api: str, method: str, path: str) -> list[_Rule]:
        """Return the rules that affect a request, and count a hit for each of them.

        These are all matching latency faults, and the first matching fault of another kind.
        """
        triggered: list[_Rule] = []
        has_failure = False
        with self._lock:
            for rule in self._rules:
                is_latency = rule.fault.kind == FaultKind.LATENCY
                if (is_latency or not has_failure) and rule.matches(api, method, path):
                    rule.hits += 1
                    triggered.append(rule)
                    has_failure = has_failure or not is_latency
        return triggered


class Call(Struct, frozen=True):
    """A request that arrived at one of the APIs."""

    api: str
    method: str
    path: str


class CallLog(Struct):
    """A log of all requests that arrived, including those that failed or were rejected."""

    _calls: list[Call] = field(default_factory=list)

    def add(self, call: Call) -> None:
        self._calls.append(call)

    def last(self) -> list[Call]:
        """Return all requests since the last `reset`, oldest first."""
        return self._calls.copy()

    def reset(self) -> None:
        self._calls.clear()

    def count(self, api: str, method: str = "*", path: str = "*") -> int:
        """Count the requests to an API that match a method and a glob pattern for the path."""
        return sum(
            call.api == api and method in {"*", call.method} and fnmatchcase(call.path, path)
            for call in self.last()
        )


class FaultyApi:
    """Wraps an ASGI application to log its requests, apply rate limits and inject faults.

    Args:
        name: `openrouter` or `vault`.
        app: the application to wrap.
        admit: returns an error response if a request exceeds a rate limit, otherwise None. It runs
            before fault injection, so requests that fail by a fault count toward the limit.
        error: builds the API's error body for a status.
        now: the API's clock, for the `Date` header.
    """

    def __init__(
        self,
        name: str,
        app: ASGIApp,
        *,
        admit: Callable[[Request], Response | None] = lambda _: None,
        error: Callable[[int], Any],
        now: Callable[[], datetime],
        faults: Faults,
        calls: CallLog,
    ) -> None:
        self._name = name
        self._app = app
        self._admit = admit
        self._error = error
        self._now = now
        self._faults = faults
        self._calls = calls

    async def __call__(  # noqa: C901
        self, transport: asyncio.Transport, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Handle one request. `transport` is its connection, which a fault may close.

        Paths under ``/_sandbox/`` bypass the log, the rate limits and the faults.
        """

        async def send_with_date(message: Message) -> None:
            if message["type"] == "http.response.start":
                date = format_datetime(self._now(), usegmt=True).encode()
                message["headers"] = [*message["headers"], (b"date", date)]
            await send(message)

        method, path = scope["method"], scope["path"]
        if path.startswith("/_sandbox/"):
            await self._app(scope, receive, send)
            return
        self._calls.add(Call(self._name, method, path))
        if (rejection := self._admit(Request(scope))) is not None:
            await rejection(scope, receive, send_with_date)
            return
        # Read the whole body before counting a hit. A test may kill the client as soon as it sees
        # the hit, and a request with an incomplete body would then never take effect.
        body = await Request(scope, receive).body()

        async def replay_body() -> Message:
            return {"type": "http.request", "body": body}

        triggered = self._faults.trigger(self._name, method, path)
        if not triggered:
            await self._app(scope, replay_body, send_with_date)
            return
        latencies = [rule for rule in triggered if rule.fault.kind == FaultKind.LATENCY]
        fault = next((rule.fault for rule in triggered if rule not in latencies), None)
        buffered: list[Message] = []

        async def buffer(message: Message) -> None:
            buffered.append(message)

        for rule in latencies:
            if not rule.fault.effect:
                await rule.wait()
        if fault is None or fault.effect or fault.kind == FaultKind.TRUNCATE:
            await self._app(scope, replay_body, buffer)
        for rule in latencies:
            if rule.fault.effect:
                await rule.wait()

        if fault is None:
            for message in buffered:
                await send_with_date(message)
        elif fault.kind == FaultKind.CUT:
            if fault.reset:
                # SO_LINGER with a timeout of zero makes the close send a TCP reset.
                linger = struct.pack("ii", 1, 0)
                connection = transport.get_extra_info("socket")
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                transport.abort()
            transport.close()
        elif fault.kind == FaultKind.TRUNCATE:
            await send_with_date(buffered[0])
            half = buffered[1]["body"][: len(buffered[1]["body"]) // 2]
            # The handler returns without sending the rest, so the server closes the connection.
            await send_with_date({"type": "http.response.body", "body": half, "more_body": True})
        else:
            await self._fault_response(fault, str(Request(scope).url))(
                scope, receive, send_with_date
            )

    def _fault_response(self, fault: Fault, url: str) -> Response:
        """Build the error response that a fault sends instead of the API's response."""
        if fault.kind == FaultKind.HTML:
            page = f"<!DOCTYPE html><html><body><h1>{fault.status} error</h1></body></html>"
            return HTMLResponse(page, fault.status)
        if fault.body is not None:
            return Response(fault.body, fault.status, media_type="application/json")
        if fault.status == 307:
            return Response(status_code=307, headers={"Location": url})
        if fault.kind == FaultKind.RATE_LIMIT:
            headers = {} if fault.retry_after is None else {"Retry-After": str(fault.retry_after)}
            return JSONResponse(self._error(429), 429, headers)
        return JSONResponse(self._error(fault.status), fault.status)
