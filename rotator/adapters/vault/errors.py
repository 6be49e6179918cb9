"""What an answer of Vault means: a document, or one of `rotator.errors`.

Statuses are those of Vault's documentation ("HTTP Status Codes",
https://developer.hashicorp.com/vault/api-docs#http-status-codes), messages those of Vault 1.21.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, ClassVar

from rotator.errors import (
    CheckAndSetConflictError,
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TooLargeError,
    TransientError,
    UnauthorizedError,
)
from rotator.network.http_dates import parse_http_date
from rotator.network.sanitize import sanitize_message
from rotator.network.urls import format_origin

SERVICE = "vault"

_CAS_MISMATCH_MESSAGE = "check-and-set parameter did not match the current version"
_RETRYABLE_STATUSES = {412, 429, 472, 473, 474, 501}
"""Not caught up, too many calls, standby, not initialised: said before anything is done.

A 503 (sealed, no active node) is not: it may come from a standby that had passed the call on.
"""

_NODE_UNAVAILABLE_STATUSES = frozenset({307, 412, 472, 473, 474, 501, 503})
"""This node cannot serve the request, but another node of the cluster may.

It redirects to the active node, is behind it, is a standby or a secondary, is not initialised, is sealed,
or has lost the active node.
"""

_NOT_VAULT_MESSAGE = "something that is not Vault's JSON"

_NO_ACTIVE_NODE_PATTERN = re.compile(
    "node not active|no active Vault|node is not the leader|standby mode"
)
"""A standby reports some of these with status 500."""

_TOO_LARGE_PATTERN = re.compile("too large|exceeds allowed")
"""Vault answers with a 500, although it did nothing and never will. Consul's own words are in it, too."""

_KV_UPGRADE_MESSAGE = "Upgrading from non-versioned"
"""The engine gets versions (`vault kv enable-versioning`), which takes seconds."""

_NO_ENGINE_PATTERN = re.compile(r'no handler for route "((?:auth/)?[^/"]+)')

CHECK_ADDRESS_HINT = "correct that address, if it is another server or a proxy"
_NEEDS_TLS_HINT = (
    "it expects https://: change `vault.address` in the configuration, and restart rotator"
)

_MIN_ECHOED_CHARS = 8
"""Characters from which on a text that was sent is in a message because it is repeated."""


@dataclass(frozen=True, slots=True)
class VaultResponse:
    """What Vault answered to a call that succeeded, or to a read that found nothing (404).

    Attributes:
        document: the JSON object of the body. It may hold plaintext, so it is not printed.
        date: Vault's clock (``Date``, aware, UTC), or None if a proxy removed it.
    """

    status: int
    document: Mapping[str, Any] = field(repr=False)
    date: datetime | None

    @property
    def data(self) -> Mapping[str, Any]:
        """The ``data`` of Vault's envelope; empty if there is none."""
        data = self.document.get("data")
        return data if isinstance(data, dict) else {}


@dataclass(frozen=True, slots=True, repr=False)
class RawVaultResponse:
    """What came back of a call.

    Attributes:
        headers: by any spelling of their names.
        body: not decoded yet.
        request_secrets: the token and the document that were sent. A message must not repeat them.
        truncated_at: the number of bytes at which the body was cut off, or None if it is complete.
        ok: for hvac, which leaves all answers to us.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    request_secrets: tuple[Any, Any]
    truncated_at: int | None = None
    ok: ClassVar[bool] = True


def interpret_response(
    operation: str, reply: RawVaultResponse, where: str, *, changes: bool, absent: bool
) -> VaultResponse | ServiceError:
    """Return what an answer from a place means; the other arguments are those of `Connection.send`."""
    if (
        reply.truncated_at is not None
        and reply.status == 200
        and reply.body[:1] == b"{"
        and not changes
    ):
        detail = (
            f"the response is larger than rotator's limit of {reply.truncated_at / 2**20:g} MiB"
        )
        return TooLargeError(SERVICE, operation, detail, status=reply.status)
    status, document = reply.status, _parse_json_object(reply.body)
    answer = VaultResponse(status, document or {}, parse_http_date(reply.headers.get("Date")))
    if 200 <= status < 300 and (document is not None or (changes and status == 204)):
        return answer
    if 300 <= status < 400:
        to = format_origin(reply.headers.get("Location"))
        # A standby answers so, too, if it passed a write on and the active node's answer was lost.
        return (OutcomeUnknownError if changes else RejectedError)(
            SERVICE,
            operation,
            f"redirected to {to}, where the token is not sent\n"
            "set vault.address to the active node or to a load balancer that finds it",
            status=status,
        )
    if status == 413:
        return TooLargeError(SERVICE, operation, "the request is too large", status=status)
    errors = answer.document.get("errors")
    # A deleted version still has its metadata. A 404 with a message means that there is no mount.
    if absent and status == 404 and (errors == [] or "metadata" in answer.data):
        return answer
    if not isinstance(errors, list):  # a proxy's own page, even a JSON one, has no such list
        to_do = (
            _NEEDS_TLS_HINT
            if b"HTTP request to an HTTPS server" in reply.body
            else CHECK_ADDRESS_HINT
        )
        detail = f"{where} answered {status} with {_NOT_VAULT_MESSAGE}\n{to_do}"
        return ambiguous_response_error(operation, detail, changes=changes, status=status)
    told = " ".join(error for error in errors if isinstance(error, str))
    sent = tuple(_iter_strings(reply.request_secrets))
    if any(text in told for text in sent if len(text) >= _MIN_ECHOED_CHARS):
        # A proxy that repeats requests may repeat an answer as well, which we would not recognise.
        detail = "its message repeats what was sent, so it is not shown"
    else:
        detail = sanitize_message(told, *sent) or f"refused ({status})"
        if "Vault is sealed" in told:
            detail += f"\nunseal {where} with `vault operator unseal`"
        elif told == "internal error":
            detail += (
                "\nsee Vault's own log: often its disk is full, or it cannot write its audit log"
            )
        elif found := _NO_ENGINE_PATTERN.search(told):
            detail = f"Vault has nothing at {found[1]}/\ncorrect that path in the configuration"
            if not found[1].startswith("auth/"):
                detail += f", or make it: `vault secrets enable -path={found[1]} -version=2 kv`"
    if (
        status in _RETRYABLE_STATUSES
        or (status == 503 and not changes)
        or _KV_UPGRADE_MESSAGE in told
    ):
        wait = reply.headers.get("Retry-After", "")
        return TransientError(
            SERVICE,
            operation,
            detail,
            status=status,
            retry_after=float(wait) if wait.isascii() and wait.isdigit() else None,
            pauses_writes=status == 429,
        )
    if status == 400 and _CAS_MISMATCH_MESSAGE in told:
        return CheckAndSetConflictError(SERVICE, operation, _CAS_MISMATCH_MESSAGE, status=status)
    if status in {401, 403}:
        return UnauthorizedError(SERVICE, operation, detail, status=status)
    if _TOO_LARGE_PATTERN.search(told):
        return TooLargeError(SERVICE, operation, detail, status=status)
    if status < 500:
        return RejectedError(SERVICE, operation, detail, status=status)
    return ambiguous_response_error(operation, detail, changes=changes, status=status)


def is_node_unavailable(error: ServiceError) -> bool:
    """Return whether the node responded that it cannot serve the request, while another node may."""
    if error.status == 500:
        return _NO_ACTIVE_NODE_PATTERN.search(error.detail) is not None
    return error.status in _NODE_UNAVAILABLE_STATUSES and _NOT_VAULT_MESSAGE not in error.detail


def kv1_advice(mount: str) -> str:
    """Return the next step for a KV version 1 engine.

    The conversion command is left out on purpose: it would be copied and run.
    """
    return (
        f"create a second engine with `vault secrets enable -path={shlex.quote(f'{mount}-v2')} kv-v2`, "
        "copy the secrets with OpenRouter keys there, and point their applications at it. "
        f"Do not convert {mount}/ in place: that cannot be undone, and every application and policy "
        f"that uses the engine breaks until its paths are changed to {mount}/data/"
    )


def describe_missing_capability(needs: str) -> str:
    """Say which right a valid token lacks, such as ``read on secret/data/x``."""
    allow = (
        "correct that path, or add it to rotator's policy: `rotator vault-policy` prints all of it"
    )
    return f"permission denied; needs {needs}\n{allow}"


def ambiguous_response_error(
    operation: str, detail: str, *, changes: bool, status: int | None = None
) -> ServiceError:
    """Return the error for a lost or odd answer, after which only a change is in doubt."""
    return (OutcomeUnknownError if changes else TransientError)(
        SERVICE, operation, detail, status=status
    )


def _iter_strings(sent: Iterable[Any]) -> Iterator[str]:
    waiting = list(sent)
    while waiting:
        value = waiting.pop()
        if isinstance(value, dict):
            waiting += value.values()
        elif isinstance(value, list):
            waiting += value
        elif isinstance(value, str) and len(value) >= 4:  # shorter ones are in every message
            yield value
            yield json.dumps(value)[1:-1]


def _parse_json_object(body: bytes) -> Mapping[str, Any] | None:
    try:
        value = json.loads(body)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None
