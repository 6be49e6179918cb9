"""What an answer of OpenRouter means, as one of `rotator.errors`."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlsplit

from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.errors import (
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TransientError,
    UnauthorizedError,
)
from rotator.network.http_dates import parse_http_date
from rotator.network.sanitize import sanitize_message
from rotator.secret import MASK, Secret

SERVICE = "openrouter"
MAX_RETRY_AFTER_SECONDS = timedelta(hours=25).total_seconds()
"""The longest delay that is believed: a daily quota ends within a day."""

_MAX_PROXY_RETRY_AFTER_SECONDS = 300.0
"""The same if the answer is not in OpenRouter's own format, so that a proxy may have written it."""

_CHECK_BASE_URL_HINT = "correct openrouter.base_url, if that is another server or a proxy"

_DAILY_QUOTA_PATTERN = re.compile(r"(?i)\brpd\b|\bper[ _-]?day\b|\bdaily\b")
_POSSIBLE_KEY_PATTERN = re.compile(r"[A-Za-z0-9_+/=-]{24,}", re.ASCII)
"""What may be a key of whatever kind."""


@dataclass(frozen=True, slots=True)
class OpenRouterResponse:
    """An answer whose status line and headers arrived; its body may be cut.

    Attributes:
        headers: by any spelling of their names.
        body: the JSON value of the body, or None if it is none.
        is_complete: whether all of the body arrived.
    """

    status: int
    headers: Mapping[str, str] = field(repr=False)
    body: Any = field(repr=False)
    is_complete: bool

    @property
    def success_body(self) -> Mapping[str, Any] | None:
        """The JSON object of a whole 2xx answer, or None for anything else."""
        good = self.is_complete and 200 <= self.status < 300 and isinstance(self.body, dict)
        return self.body if good else None

    @property
    def error(self) -> Mapping[str, Any] | None:
        """The error object, if OpenRouter itself wrote this answer, not a proxy in between.

        ``{"error": {"code": int, "message": str, "metadata": object}}``, the code being the
        status (OpenRouter's API reference).
        """
        error = self.body.get("error") if self.is_complete and isinstance(self.body, dict) else None
        if not isinstance(error, dict) or type(error.get("code")) is not int:
            return None
        same = error["code"] == self.status and isinstance(error.get("message"), str)
        return error if same else None


@dataclass(frozen=True, slots=True)
class NoResponse:
    """Not even a status line arrived.

    Attributes:
        cause: the cause in one line, without any secret.
        maybe_sent: whether the call, or a part of it, may have been sent.
    """

    cause: str
    maybe_sent: bool
    status: None = None
    success_body: None = None
    error: None = None


RequestResult = OpenRouterResponse | NoResponse


def is_header_safe(secret: Secret) -> bool:
    """Return whether a plaintext can be in an Authorization header at all."""
    value = secret.reveal()
    return bool(value) and value.isascii() and value.isprintable() and " " not in value


@dataclass(frozen=True, slots=True)
class RequestContext:
    """What an error is told about a call.

    Attributes:
        operation: what was asked, in a few words.
        now: the wall clock's time (aware, UTC), for delays that are given as instants.
        credential: what was sent as such, to be masked if an answer repeats it.
        creates_key: whether an answer may quote a new key.
        uses_management_key: whether the credential is the management key.
    """

    operation: str
    now: datetime
    credential: Secret
    creates_key: bool = False
    uses_management_key: bool = True


def is_known_no_op(exchange: RequestResult) -> bool:
    """Return whether a call certainly had no effect: it was never sent, or refused by a whole 4xx.

    Not by 408: that says that the request did not arrive in time, which is seldom known.
    """
    if isinstance(exchange, NoResponse):
        return not exchange.maybe_sent
    return exchange.is_complete and 400 <= exchange.status < 500 and exchange.status != 408


def may_take_effect_later(exchange: RequestResult) -> bool:
    """Return whether a call may still change something.

    OpenRouter's own 500, 501 and 503 say that it gave up. Behind 502, 504 and the pages of a
    proxy the call may still be under way.
    """
    gave_up = exchange.status in {500, 501, 503} and exchange.error is not None
    return not is_known_no_op(exchange) and not gave_up


def is_retryable(exchange: RequestResult, now: datetime) -> bool:
    """Return whether a quick retry may help: after connection errors and 5xx, and nothing else.

    If the answer asks for a longer delay, that is for the caller to wait.
    """
    if isinstance(exchange, NoResponse):
        return True
    if exchange.status >= 500:
        return (parse_retry_delay(exchange, now) or 0.0) <= 1.0
    return not exchange.is_complete and exchange.status != 429


def to_service_error(
    exchange: RequestResult, context: RequestContext, *, outcome_unknown: bool = False
) -> ServiceError:
    """Return the error for a call that did not succeed.

    Args:
        outcome_unknown: whether it may have changed something, or may still do so.
    """
    operation, status = context.operation, exchange.status
    detail = (
        exchange.cause
        if isinstance(exchange, NoResponse)
        else _describe_response(exchange, context)
    )
    if outcome_unknown:
        return OutcomeUnknownError(SERVICE, operation, detail, status=status)
    if isinstance(exchange, NoResponse):
        return TransientError(SERVICE, operation, detail)
    if status == 401 and exchange.is_complete:
        if exchange.error is not None:
            return management_key_error(operation, detail, status)
        return UnauthorizedError(SERVICE, operation, detail, status=status)  # a proxy's password
    if status == 403 and exchange.error is not None and context.uses_management_key:
        detail += f"\nlet the management key do that at {MANAGEMENT_KEYS_URL}, or use another one"
    if is_known_no_op(exchange) and _is_definite_rejection(exchange):
        return RejectedError(SERVICE, operation, detail, status=status)
    return TransientError(
        SERVICE,
        operation,
        detail,
        status=status,
        retry_after=parse_retry_delay(exchange, context.now),
        pauses_writes=status == 429,
    )


def _is_definite_rejection(answer: OpenRouterResponse) -> bool:
    """Check whether a 4xx is OpenRouter's decision, so that the same request would fail again.

    A firewall's page is no decision, a proxy's 403 proves no missing permission, and its 404 no absence.
    """
    if answer.status in {409, 425, 429}:
        return False
    if answer.status in {403, 404}:
        return answer.error is not None
    return isinstance(answer.body, dict)


def management_key_error(operation: str, why: str, status: int | None = None) -> UnauthorizedError:
    """Return the error for a management key that cannot be used."""
    told = f"the management key is refused: {why}"
    to_do = f"create another at {MANAGEMENT_KEYS_URL}, and put it in place of this one"
    return UnauthorizedError(SERVICE, operation, f"{told}\n{to_do}", status=status)


def _describe_response(answer: OpenRouterResponse, context: RequestContext) -> str:
    """Describe an answer in one line, from fields that the API documents and no others."""
    status, credential = f"HTTP {answer.status}", context.credential.reveal()
    if not answer.is_complete:
        return f"{status}, and the answer was cut short"
    if 300 <= answer.status < 400:
        where = sanitize_message(_strip_query(answer.headers.get("location", "")), credential)
        return f"{status}, a redirect to {where!r}, which is not followed\n{_CHECK_BASE_URL_HINT}"
    if answer.error is not None:
        message = answer.error["message"]
        if context.creates_key:
            message = _POSSIBLE_KEY_PATTERN.sub(MASK, message)
        return f"{status}: {sanitize_message(message, credential)}"
    if answer.status < 300:
        return f"{status}, but the answer is not of the documented shape"
    return f"{status}, but not from OpenRouter itself\n{_CHECK_BASE_URL_HINT}"


def _strip_query(location: str) -> str:
    try:
        parts = urlsplit(location)
        host = parts.hostname or ""
        return f"{parts.scheme}://{host}{parts.path}" if host else parts.path
    except ValueError:
        return "an unreadable address"


def parse_retry_delay(answer: OpenRouterResponse, now: datetime) -> float | None:
    """Return the seconds to wait that an answer asks for, or None if it does not say.

    In this order: ``Retry-After`` in seconds or as a date; for a daily quota the next 00:00 UTC,
    when OpenRouter's daily counters start again; ``X-RateLimit-Reset`` in milliseconds or
    seconds since 1970.
    """
    if answer.status not in {408, 425, 429} and answer.status < 500:
        return None
    delay = _parse_retry_after_header(answer.headers.get("retry-after", ""), now)
    if delay is None and answer.status == 429:
        if _is_daily_quota_error(answer.error or {}):
            midnight = now.astimezone(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
            delay = (midnight + timedelta(days=1) - now).total_seconds()
        else:
            reset = _parse_finite_float(answer.headers.get("x-ratelimit-reset", ""))
            if reset is not None:
                at = reset / 1000 if reset > 1e11 else reset
                delay = at - now.timestamp() if at > 1e9 else at
    longest = (
        MAX_RETRY_AFTER_SECONDS if answer.error is not None else _MAX_PROXY_RETRY_AFTER_SECONDS
    )
    return None if delay is None else min(max(delay, 0.0), longest)


def _parse_retry_after_header(text: str, now: datetime) -> float | None:
    at = parse_http_date(text)
    return _parse_finite_float(text) if at is None else (at - now).total_seconds()


def _parse_finite_float(text: str) -> float | None:
    try:
        value = float(text)
    except ValueError:
        return None
    return value if math.isfinite(value) else None


def _is_daily_quota_error(error: Mapping[str, Any]) -> bool:
    try:
        return (
            _DAILY_QUOTA_PATTERN.search(json.dumps([error.get("message"), error.get("metadata")]))
            is not None
        )
    except RecursionError:
        return False
