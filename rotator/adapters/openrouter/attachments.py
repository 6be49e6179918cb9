"""Guardrails, own provider keys (BYOK) and log destinations: which keys they are for.

The latter two have lists without a version. So a list is written, and read again until nothing had to change.
It is never emptied: that would mean all keys.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from threading import Lock
from typing import Any, Protocol, TypeGuard, TypeVar

from rotator.adapters.openrouter.errors import SERVICE, RequestResult
from rotator.adapters.openrouter.key_names import uses_key_name
from rotator.adapters.openrouter.listing import PAGE_SIZE
from rotator.core.keys.attachments import MAX_ALLOWLIST_KEYS, Attachment, AttachmentKind
from rotator.core.keys.model import IssuedKey
from rotator.errors import RejectedError, TooLargeError, TransientError
from rotator.ports import Clock

T = TypeVar("T")
_AttachmentRow = tuple[Attachment, list[str], Mapping[str, Any]]
"""What a row of a listing stands for, the keys attached to it, and the row itself."""

_ALLOWLIST_FULL_MESSAGE = f"its list has {MAX_ALLOWLIST_KEYS} keys, which is all it takes\nremove some, or open it to all keys"
_KEY_NOT_VISIBLE_MESSAGE = "the key is not known there yet"
_ID_PATTERN = re.compile(r"[\w-]{1,64}")
"""What may become a part of a path."""

_PAGE_OVERLAP_ROWS = 10
"""Rows that two pages share, since one that is removed meanwhile moves the others up."""

LISTING_PATHS = {
    AttachmentKind.GUARDRAIL: "/guardrails/assignments/keys",
    AttachmentKind.PROVIDER_KEY: "/byok",
    AttachmentKind.LOG_DESTINATION: "/observability/destinations",
}
_ALLOWLIST_FIELDS = {
    AttachmentKind.PROVIDER_KEY: "allowed_api_key_hashes",
    AttachmentKind.LOG_DESTINATION: "api_key_hashes",
}


class RequestSender(Protocol):
    """Sends a call that may be repeated, and returns what `read` makes of its answer."""

    def __call__(
        self,
        operation: str,
        path: str,
        read: Callable[[RequestResult], T | None],
        query: Mapping[str, str] = ...,
        seconds: float = ...,
        *,
        body: Mapping[str, Any] | None = ...,
        method: str = ...,
    ) -> T: ...


class AttachmentsApi:
    """Reads and changes what keys are attached to; threads may share one."""

    def __init__(
        self, ask: RequestSender, get: Callable[[str, float], IssuedKey | None], clock: Clock
    ) -> None:
        """Take what sends a call, and what returns a key within some seconds, or None if it is deleted."""
        self._request = ask
        self._get_key = get
        self._clock = clock
        self._allowlist_lock = Lock()
        self._uses_key_name: dict[str, bool] = {}

    def destinations_using_key_names(self) -> list[str]:
        """Return the ids of the log destinations listed so far that depend on the names of keys."""
        return sorted(identity for identity, uses in self._uses_key_name.copy().items() if uses)

    def read(
        self, kind: AttachmentKind, workspace: str | None, seconds: float, *, glance: bool = False
    ) -> dict[str, frozenset[Attachment]]:
        """Return what keys are attached to; see the port.

        A page may be short before the end, since deleted keys are left out of it.
        """
        operation = f"read which keys have a {kind.replace('_', ' ')}"
        left, found = (
            start_countdown(self._clock, operation, seconds),
            dict[str, frozenset[Attachment]](),
        )
        scope = {"workspace_id": workspace} if workspace and kind.is_allowlist else {}
        offset, count = 0, 1
        while offset < count:
            query = {"limit": str(PAGE_SIZE), "offset": str(offset), **scope}
            rows, count = self._request(
                operation, LISTING_PATHS[kind], partial(_parse_attachment_page, kind), query, left()
            )
            for place, keys, row in rows:
                if kind is AttachmentKind.LOG_DESTINATION:
                    self._uses_key_name[place.id] = uses_key_name(row)
                for key in keys:
                    found[key] = found.get(key, frozenset()) | {place}
            if glance:
                break
            offset += PAGE_SIZE if count <= offset + PAGE_SIZE else PAGE_SIZE - _PAGE_OVERLAP_ROWS
        return found

    def attach(self, key_hash: str, place: Attachment, seconds: float) -> None:
        """Attach a key; see the port. OpenRouter passes over keys that it does not know yet."""
        if place.kind.is_allowlist:
            self._update_allowlist(place, lambda listed: listed | {key_hash}, seconds)
            return
        operation, path = f"give a key the {place}", f"/guardrails/{place.id}/assignments/keys"
        body = {"key_hashes": [key_hash]}
        done = self._request(
            operation, path, _parse_success_body, seconds=seconds, method="POST", body=body
        )
        if done.get("assigned_count") != 1:
            raise TransientError(SERVICE, operation, _KEY_NOT_VISIBLE_MESSAGE)

    def detach(self, key_hash: str, place: Attachment, new: str | None, seconds: float) -> None:
        """Take a key out of a guardrail, or off a list; see the port."""
        if not place.kind.is_allowlist:
            operation, body = f"take a key out of the {place}", {"key_hashes": [key_hash]}
            path = f"/guardrails/{place.id}/assignments/keys/remove"
            self._request(
                operation, path, _parse_success_body, seconds=seconds, method="POST", body=body
            )
            return
        rest = frozenset({new} if new is not None else ())

        def replaced(listed: frozenset[str]) -> frozenset[str]:
            return (listed - {key_hash}) | rest if key_hash in listed else listed

        self._update_allowlist(place, replaced, seconds)

    def _update_allowlist(
        self, place: Attachment, change: Callable[[frozenset[str]], frozenset[str]], seconds: float
    ) -> None:
        """Write a list until nothing has to change. Deleted keys leave it if they are in the way."""
        operation = f"change the keys of the {place}"
        left, gone = start_countdown(self._clock, operation, seconds), frozenset[str]()
        path, field = f"{LISTING_PATHS[place.kind]}/{place.id}", _ALLOWLIST_FIELDS[place.kind]
        if not self._allowlist_lock.acquire(timeout=seconds):
            raise TransientError(SERVICE, operation, "another worker changes a list")
        try:
            while True:
                listed = self._request(
                    operation, path, partial(_parse_allowlist, field), seconds=left()
                )
                wanted = change(listed)
                if not listed or not wanted or wanted == listed:
                    return  # it is for all keys, or would be
                wanted -= gone
                if not wanted or wanted == listed:
                    raise TransientError(SERVICE, operation, _KEY_NOT_VISIBLE_MESSAGE)
                try:
                    body = {field: sorted(wanted)}
                    self._request(
                        operation,
                        path,
                        _parse_success_body,
                        seconds=left(),
                        method="PATCH",
                        body=body,
                    )
                except RejectedError as error:
                    refused = error.status == 400
                    found = {
                        each for each in wanted if refused and self._get_key(each, left()) is None
                    }
                    if not found and refused and len(wanted) > MAX_ALLOWLIST_KEYS:
                        raise TooLargeError(
                            SERVICE, operation, _ALLOWLIST_FULL_MESSAGE, status=400
                        ) from None
                    if not found:
                        raise
                    gone |= found
        finally:
            self._allowlist_lock.release()


def start_countdown(clock: Clock, operation: str, seconds: float) -> Callable[[], float]:
    """Return a function that returns the remaining seconds, and raises `TransientError` after the last."""
    ends = clock.monotonic() + seconds

    def left() -> float:
        if (rest := ends - clock.monotonic()) <= 0:
            raise TransientError(SERVICE, operation, "it takes too long")
        return rest

    return left


def _parse_success_body(answer: RequestResult) -> Mapping[str, Any] | None:
    return answer.success_body


def _parse_attachment_page(
    kind: AttachmentKind, answer: RequestResult
) -> tuple[list[_AttachmentRow], int] | None:
    """Return the rows of a page, and how many there are in all, or None if that is malformed."""
    body = answer.success_body or {}
    found: list[_AttachmentRow] = []
    rows, count = body.get("data"), body.get("total_count")
    if not isinstance(rows, list) or type(count) is not int:
        return None
    for row in rows:
        entry = row if isinstance(row, dict) else {}
        if kind.is_allowlist:
            identity, keys = entry.get("id"), _get_allowlist_field(entry, _ALLOWLIST_FIELDS[kind])
        else:
            identity, keys = entry.get("guardrail_id"), [entry.get("key_hash")]
        if not is_valid_id(identity) or not is_text_list(keys):
            return None
        found.append((Attachment(kind, identity), keys, entry))
    return found, count


def _parse_allowlist(field: str, answer: RequestResult) -> frozenset[str] | None:
    """Return the keys on a list, none if it is for all keys, or None if that is malformed."""
    row = (answer.success_body or {}).get("data")
    keys = _get_allowlist_field(row, field) if isinstance(row, dict) else None
    return frozenset(keys) if is_text_list(keys) else None


def is_text_list(keys: object) -> TypeGuard[list[str]]:
    return isinstance(keys, list) and all(isinstance(each, str) for each in keys)


def is_valid_id(text: object) -> TypeGuard[str]:
    return isinstance(text, str) and _ID_PATTERN.fullmatch(text) is not None


def _get_allowlist_field(row: Mapping[str, Any], field: str) -> object:
    """Return a row's list of keys. Null means all keys; a missing field is malformed (None)."""
    return [] if field in row and row[field] is None else row.get(field)
