"""Sends single requests for `rotator selftest`, and returns OpenRouter's raw responses."""

import re
from collections.abc import Callable, Mapping
from copy import replace

from rotator.adapters.openrouter import errors
from rotator.adapters.openrouter.client import OpenRouterClient
from rotator.adapters.openrouter.errors import SERVICE, NoResponse, OpenRouterResponse
from rotator.adapters.openrouter.issuer import OpenRouterIssuer, OpenRouterSettings
from rotator.adapters.openrouter.keys import build_create_body
from rotator.core.keys.model import NewKeySpec
from rotator.engine.selftest.probe import AccountReader, JsonObject, ProbeResponse
from rotator.errors import RejectedError, ServiceError
from rotator.network.sanitize import sanitize_message
from rotator.network.transport_config import TransportConfig
from rotator.ports import Clock
from rotator.secret import MASK, Secret

_IDENTIFIER_PATTERN = re.compile(r"[A-Za-z0-9_+/=-]{24,}", re.ASCII)
"""Text that may be a key, user id or workspace id. It is masked so that reports can be shared."""

_RATE_LIMIT_HEADERS = (
    "retry-after",
    "x-ratelimit-limit",
    "x-ratelimit-remaining",
    "x-ratelimit-reset",
)


class OpenRouterProbe:
    """Implements `rotator.engine.selftest.probe.Probe`, which documents the methods."""

    def __init__(
        self,
        settings: OpenRouterSettings,
        management_key: Secret,
        workspace: str | None,
        clock: Clock,
    ) -> None:
        """Validate the settings, without connecting.

        Args:
            workspace: where keys are listed and created; None for the default workspace.

        Raises:
            ConfigurationError: the CA certificates cannot be loaded, or the proxy URL is invalid.
            UnauthorizedError: the management key cannot be sent in a header.
        """
        if not errors.is_header_safe(management_key):
            context = errors.RequestContext("read the management key", clock.now(), management_key)
            raise errors.management_key_error(context, "it contains invalid characters")
        transport_config = TransportConfig(
            SERVICE, settings.base_url, settings.ca_cert, settings.proxy(), settings.advice
        )
        self._client = OpenRouterClient(settings.base_url, transport_config, None)
        self._issuer = OpenRouterIssuer(settings, lambda: management_key, clock)
        self.timeout = settings.timeout.total_seconds()
        self._management_key = management_key
        self._workspace = workspace
        self._clock = clock

    def close(self) -> None:
        """Close the connections."""
        self._client.close()
        self._issuer.close()

    def current_key(self, secret: Secret | None = None) -> ProbeResponse:
        """Return the raw response to ``GET /key`` with `secret`, by default the management key."""
        return self._send("GET", "/key", credential=secret)

    def list_keys(self, offset: int = 0) -> ProbeResponse:
        """Return the raw response for one page of the workspace's keys.

        Disabled and expired keys are included.
        """
        query = {"include_disabled": "true", "include_expired": "true", "offset": str(offset)}
        if self._workspace is not None:
            query["workspace_id"] = self._workspace
        return self._send("GET", "/keys", query=query)

    def get_key(self, key_hash: str) -> ProbeResponse:
        """Request one key, and return the raw response, even for a failure."""
        return self._send("GET", f"/keys/{key_hash}")

    def read_account(self, read: Callable[[AccountReader], None]) -> ProbeResponse:
        """Run reads with the client that a rotation uses, and describe the outcome."""
        try:
            read(self._issuer)
        except ServiceError as error:
            is_rejection = isinstance(error, RejectedError)
            # As a whole, a long route looks like an identifier. But one of its segments can be one.
            operation = "/".join(
                _IDENTIFIER_PATTERN.sub(MASK, segment) for segment in error.operation.split("/")
            )
            summary = f"{operation}: {_IDENTIFIER_PATTERN.sub(MASK, error.detail)}"
            return ProbeResponse(
                error.status,
                sanitize_message(summary, self._management_key.reveal()),
                {} if is_rejection else None,
                documented_error=is_rejection,
                retry_after=error.retry_after,
                malformed=error.status == 200 and error.is_malformed,
            )
        return ProbeResponse(200, "HTTP 200", {})

    def create_key(self, new: NewKeySpec) -> ProbeResponse:
        """Request a new key, and return the raw response, even for a failure.

        If the probe has a workspace, the key is created there, whichever workspace `new` names.
        """
        body = build_create_body(replace(new, workspace_id=self._workspace or new.workspace_id))
        return self._send("POST", "/keys", body=body)

    def update_key(self, key_hash: str, changes: JsonObject) -> ProbeResponse:
        """Request a partial update of a key, and return the raw response, even for a failure."""
        return self._send("PATCH", f"/keys/{key_hash}", body=changes)

    def delete_key(self, key_hash: str) -> ProbeResponse:
        """Request a key's deletion, and return the raw response, even for a failure."""
        return self._send("DELETE", f"/keys/{key_hash}")

    def complete(self, secret: Secret, model: str, max_tokens: int = 1) -> ProbeResponse:
        """Return the raw response to a completion with the key `secret`.

        The request may cost credits.
        """
        messages = [{"role": "user", "content": "Hi"}]
        body = {"model": model, "messages": messages, "max_tokens": max_tokens}
        return self._send("POST", "/chat/completions", credential=secret, body=body)

    def _send(
        self,
        method: str,
        path: str,
        *,
        credential: Secret | None = None,
        query: Mapping[str, str] | None = None,
        body: JsonObject | None = None,
    ) -> ProbeResponse:
        """Send one request, by default with the management key, and return the raw response.

        A failure is neither retried nor raised, and `status` is None without a complete response. A
        new key's plaintext is moved from the body into a `Secret`, so that it cannot be printed.
        """
        credential = credential or self._management_key
        result = self._client.send(method, path, credential, self.timeout, query=query, body=body)
        had_no_effect = errors.is_known_no_op(result)
        if isinstance(result, NoResponse):
            cause, advice = result.problem
            return ProbeResponse(None, cause, had_no_effect=had_no_effect, advice=advice)
        if not result.is_complete:
            return ProbeResponse(None, f"HTTP {result.status}, but the response was cut short")
        fields = result.body if isinstance(result.body, dict) else None
        plaintext = fields.pop("key", None) if fields is not None else None
        return ProbeResponse(
            result.status,
            _summarize_response(result, credential),
            fields,
            documented_error=result.error is not None,
            had_no_effect=had_no_effect,
            retry_after=errors.parse_retry_delay(result, self._clock.now()),
            rate_limit_headers={
                name: _mask_identifiers(result.headers[name], credential)
                for name in _RATE_LIMIT_HEADERS
                if name in result.headers
            },
            secret=Secret(plaintext) if isinstance(plaintext, str) else None,
        )


def _summarize_response(response: OpenRouterResponse, credential: Secret) -> str:
    """Return a response's status and any error message as one line, with identifiers masked."""
    if response.error is not None:
        return f"HTTP {response.status}: {_mask_identifiers(response.error['message'], credential)}"
    if response.success_body is not None:
        return f"HTTP {response.status}"
    return f"HTTP {response.status} in an undocumented format"


def _mask_identifiers(text: str, credential: Secret) -> str:
    """Return the text sanitized, with the credential and any possible key or id masked."""
    return sanitize_message(_IDENTIFIER_PATTERN.sub(MASK, text), credential.reveal())
