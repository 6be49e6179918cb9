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
    CheckAndSetConflict,
    OutcomeUnknown,
    Refused,
    ServiceError,
    TooLarge,
    Transient,
    Unauthorised,
)
from rotator.network.http_dates import http_date
from rotator.network.sanitize import clean
from rotator.network.urls import origin

SERVICE = "vault"

_CAS_MISMATCH = "check-and-set parameter did not match the current version"
_NOT_NOW = {412, 429, 472, 473, 474, 501}
"""Not caught up, too many calls, standby, not initialised: said before anything is done.

A 503 (sealed, no active node) is not: it may come from a standby that had passed the call on.
"""

_NODE_UNAVAILABLE = frozenset({307, 412, 472, 473, 474, 501, 503})
"""This node cannot serve the request, but another node of the cluster may.

It redirects to the active node, is behind it, is a standby or a secondary, is not initialised, is sealed,
or has lost the active node.
"""

_NOT_VAULT = "something that is not Vault's JSON"

_NO_ACTIVE_NODE = re.compile("node not active|no active Vault|node is not the leader|standby mode")
"""A standby reports some of these with status 500."""

_TOO_LARGE = re.compile("too large|exceeds allowed")
"""Vault answers with a 500, although it did nothing and never will. Consul's own words are in it, too."""

_UPGRADING = "Upgrading from non-versioned"
"""The engine gets versions (`vault kv enable-versioning`), which takes seconds."""

_NO_ENGINE = re.compile(r'no handler for route "((?:auth/)?[^/"]+)')

CHECK_ADDRESS = "correct that address, if it is another server or a proxy"
_NEEDS_TLS = "it expects https://: change `vault.address` in the configuration, and restart rotator"

_RECOGNISED = 8
"""Characters from which on a text that was sent is in a message because it is repeated."""


@dataclass(frozen=True, slots=True)
class Answer:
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
class Reply:
    """What came back of a call.

    Attributes:
        headers: by any spelling of their names.
        body: not decoded yet.
        sent: the token and the document that were sent. A message must not repeat them.
        limit: the number of bytes at which the body was cut off, or None if it is complete.
        ok: for hvac, which leaves all answers to us.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    sent: tuple[Any, Any]
    limit: int | None = None
    ok: ClassVar[bool] = True


def read_answer(
    operation: str, reply: Reply, where: str, *, changes: bool, absent: bool
) -> Answer | ServiceError:
    """Return what an answer from a place means; the other arguments are those of `Connection.send`."""
    if reply.limit is not None and reply.status == 200 and reply.body[:1] == b"{" and not changes:
        detail = f"the response is larger than rotator's limit of {reply.limit / 2**20:g} MiB"
        return TooLarge(SERVICE, operation, detail, status=reply.status)
    status, document = reply.status, _json_object(reply.body)
    answer = Answer(status, document or {}, http_date(reply.headers.get("Date")))
    if 200 <= status < 300 and (document is not None or (changes and status == 204)):
        return answer
    if 300 <= status < 400:
        to = origin(reply.headers.get("Location"))
        # A standby answers so, too, if it passed a write on and the active node's answer was lost.
        return (OutcomeUnknown if changes else Refused)(
            SERVICE,
            operation,
            f"redirected to {to}, where the token is not sent\n"
            "set vault.address to the active node or to a load balancer that finds it",
            status=status,
        )
    if status == 413:
        return TooLarge(SERVICE, operation, "the request is too large", status=status)
    errors = answer.document.get("errors")
    # A deleted version still has its metadata. A 404 with a message means that there is no mount.
    if absent and status == 404 and (errors == [] or "metadata" in answer.data):
        return answer
    if not isinstance(errors, list):  # a proxy's own page, even a JSON one, has no such list
        to_do = _NEEDS_TLS if b"HTTP request to an HTTPS server" in reply.body else CHECK_ADDRESS
        detail = f"{where} answered {status} with {_NOT_VAULT}\n{to_do}"
        return unclear(operation, detail, changes=changes, status=status)
    told = " ".join(error for error in errors if isinstance(error, str))
    sent = tuple(_texts_in(reply.sent))
    if any(text in told for text in sent if len(text) >= _RECOGNISED):
        # A proxy that repeats requests may repeat an answer as well, which we would not recognise.
        detail = "its message repeats what was sent, so it is not shown"
    else:
        detail = clean(told, *sent) or f"refused ({status})"
        if "Vault is sealed" in told:
            detail += f"\nunseal {where} with `vault operator unseal`"
        elif told == "internal error":
            detail += (
                "\nsee Vault's own log: often its disk is full, or it cannot write its audit log"
            )
        elif found := _NO_ENGINE.search(told):
            detail = f"Vault has nothing at {found[1]}/\ncorrect that path in the configuration"
            if not found[1].startswith("auth/"):
                detail += f", or make it: `vault secrets enable -path={found[1]} -version=2 kv`"
    if status in _NOT_NOW or (status == 503 and not changes) or _UPGRADING in told:
        wait = reply.headers.get("Retry-After", "")
        return Transient(
            SERVICE,
            operation,
            detail,
            status=status,
            retry_after=float(wait) if wait.isascii() and wait.isdigit() else None,
            pauses_writes=status == 429,
        )
    if status == 400 and _CAS_MISMATCH in told:
        return CheckAndSetConflict(SERVICE, operation, _CAS_MISMATCH, status=status)
    if status in {401, 403}:
        return Unauthorised(SERVICE, operation, detail, status=status)
    if _TOO_LARGE.search(told):
        return TooLarge(SERVICE, operation, detail, status=status)
    if status < 500:
        return Refused(SERVICE, operation, detail, status=status)
    return unclear(operation, detail, changes=changes, status=status)


def is_node_unavailable(error: ServiceError) -> bool:
    """Return whether the node responded that it cannot serve the request, while another node may."""
    if error.status == 500:
        return _NO_ACTIVE_NODE.search(error.detail) is not None
    return error.status in _NODE_UNAVAILABLE and _NOT_VAULT not in error.detail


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


def denied(needs: str) -> str:
    """Say which right a valid token lacks, such as ``read on secret/data/x``."""
    allow = (
        "correct that path, or add it to rotator's policy: `rotator vault-policy` prints all of it"
    )
    return f"permission denied; needs {needs}\n{allow}"


def unclear(
    operation: str, detail: str, *, changes: bool, status: int | None = None
) -> ServiceError:
    """Return the error for a lost or odd answer, after which only a change is in doubt."""
    return (OutcomeUnknown if changes else Transient)(SERVICE, operation, detail, status=status)


def _texts_in(sent: Iterable[Any]) -> Iterator[str]:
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


def _json_object(body: bytes) -> Mapping[str, Any] | None:
    try:
        value = json.loads(body)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None
