"""Reads and changes which keys are attached to guardrails, BYOK provider keys and log destinations.

Provider keys and log destinations have allowlists, which the API replaces as a whole and without
check-and-set. An allowlist is therefore written and re-read until it needs no further change. It is
never emptied, because an empty allowlist allows all keys.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from threading import Lock
from typing import Any, Protocol, TypeGuard

from rotator.adapters.openrouter.errors import SERVICE, RequestResult
from rotator.adapters.openrouter.listing import PAGE_OVERLAP_ROWS, PAGE_SIZE
from rotator.core.keys.attachments import MAX_ALLOWLIST_KEYS, Attachment, AttachmentKind
from rotator.core.keys.model import IssuedKey
from rotator.errors import Problem, RejectedError, TooLargeError, TransientError
from rotator.ports import Clock

_AttachmentRow = tuple[Attachment, list[str], Mapping[str, Any]]
"""A row of a listing: the attachment, the hashes of its keys, and the raw JSON object."""

_ALLOWLIST_FULL = Problem(
    f"its allowlist is full ({MAX_ALLOWLIST_KEYS} keys)",
    "remove unused keys from it, or allow all keys",
)
_KEY_NOT_VISIBLE_MESSAGE = "OpenRouter does not recognize the key yet"
_ID_PATTERN = re.compile(r"[\w-]{1,64}")
"""Ids that are safe to use as a segment of a URL path."""


LISTING_PATHS = {
    AttachmentKind.GUARDRAIL: "/guardrails/assignments/keys",
    AttachmentKind.PROVIDER_KEY: "/byok",
    AttachmentKind.LOG_DESTINATION: "/observability/destinations",
}
_ALLOWLIST_FIELDS = {
    AttachmentKind.PROVIDER_KEY: "allowed_api_key_hashes",
    AttachmentKind.LOG_DESTINATION: "api_key_hashes",
}

_MARKER_PREFIX = "rotator/"
_PREFIX_SAFE_OPERATORS = ("starts_with", "contains", "not_contains")


class RequestSender(Protocol):
    """Sends an idempotent request with retries, and returns the parsed response.

    If `parse` returns None, the matching `ServiceError` is raised.
    """

    def __call__[T](
        self,
        operation: str,
        path: str,
        parse: Callable[[RequestResult], T | None],
        query: Mapping[str, str] = ...,
        seconds: float = ...,
        *,
        body: Mapping[str, Any] | None = ...,
        method: str = ...,
    ) -> T: ...


class AttachmentsApi:
    """The guardrail and allowlist endpoints. Threads may share an instance."""

    def __init__(
        self,
        request: RequestSender,
        get_key: Callable[[str, float], IssuedKey | None],
        clock: Clock,
    ) -> None:
        """Take a request function, and a key lookup that returns None for a deleted key."""
        self._request = request
        self._get_key = get_key
        self._clock = clock
        self._allowlist_lock = Lock()
        self._uses_key_name: dict[str, bool] = {}

    def destinations_using_key_names(self) -> list[str]:
        """Return the ids of the log destinations listed so far that depend on key names."""
        return sorted(
            destination_id
            for destination_id, uses_name in self._uses_key_name.copy().items()
            if uses_name
        )

    def read(
        self, kind: AttachmentKind, workspace: str | None, seconds: float, *, glance: bool = False
    ) -> dict[str, frozenset[Attachment]]:
        """Return the attachments of one kind by key hash; see `KeyIssuer.attached`.

        Paging follows the total count. A short page does not mark the end, because deleted keys are
        omitted from it.

        With `glance`, only the first page is read. Listing log destinations also updates
        `destinations_using_key_names`.
        """
        operation = f"read which keys have a {kind.replace('_', ' ')}"
        time_left = start_countdown(self._clock, operation, seconds)
        attachments = dict[str, frozenset[Attachment]]()
        scope = {"workspace_id": workspace} if workspace and kind.is_allowlist else {}
        offset = 0
        total = 1
        while offset < total:
            query = {"limit": str(PAGE_SIZE), "offset": str(offset), **scope}
            rows, total = self._request(
                operation,
                LISTING_PATHS[kind],
                partial(_parse_attachment_page, kind),
                query,
                time_left(),
            )
            for attachment, key_hashes, row in rows:
                if kind is AttachmentKind.LOG_DESTINATION:
                    self._uses_key_name[attachment.id] = uses_key_name(row)
                for key_hash in key_hashes:
                    attachments[key_hash] = attachments.get(key_hash, frozenset()) | {attachment}
            if glance:
                break
            offset += PAGE_SIZE if total <= offset + PAGE_SIZE else PAGE_SIZE - PAGE_OVERLAP_ROWS
        return attachments

    def count_guardrail_assignments(self, seconds: float) -> int:
        """Return the listing's total; see `KeyIssuer.count_guardrail_assignments`."""
        kind = AttachmentKind.GUARDRAIL
        operation = "count the keys with a guardrail"
        parse = partial(_parse_attachment_page, kind)
        _, total = self._request(operation, LISTING_PATHS[kind], parse, {"limit": "1"}, seconds)
        return total

    def attach(self, key_hash: str, place: Attachment, seconds: float) -> None:
        """Attach a key to a guardrail or an allowlist; see `KeyIssuer.attach`."""
        if place.kind.is_allowlist:
            self._update_allowlist(place, lambda listed: listed | {key_hash}, seconds)
            return
        operation = f"assign the {place} to a key"
        path = f"/guardrails/{place.id}/assignments/keys"
        body = {"key_hashes": [key_hash]}
        response = self._write(operation, "POST", path, body, seconds)
        # OpenRouter silently skips a key that it does not know yet.
        if response.get("assigned_count") != 1:
            raise TransientError(SERVICE, operation, _KEY_NOT_VISIBLE_MESSAGE)

    def detach(self, key_hash: str, place: Attachment, new: str | None, seconds: float) -> None:
        """Remove a key from a guardrail or an allowlist; see `KeyIssuer.detach`.

        On an allowlist, the key with the hash `new`, if given, replaces it. An allowlist is never
        emptied.
        """
        if not place.kind.is_allowlist:
            operation = f"remove a key from the {place}"
            body = {"key_hashes": [key_hash]}
            path = f"/guardrails/{place.id}/assignments/keys/remove"
            self._write(operation, "POST", path, body, seconds)
            return
        replacement = frozenset({new} if new is not None else ())

        def replace_key(listed: frozenset[str]) -> frozenset[str]:
            return (listed - {key_hash}) | replacement if key_hash in listed else listed

        self._update_allowlist(place, replace_key, seconds)

    def read_allowlist(self, attachment: Attachment, seconds: float) -> frozenset[str]:
        """Return the key hashes on an allowlist, which is empty if it allows all keys."""
        operation = f"read the allowlist of the {attachment}"
        parse = partial(_parse_allowlist, _ALLOWLIST_FIELDS[attachment.kind])
        return self._request(operation, _allowlist_path(attachment), parse, seconds=seconds)

    def _write(
        self, operation: str, method: str, path: str, body: Mapping[str, Any], seconds: float
    ) -> Mapping[str, Any]:
        """Send a change, and return the body of the successful response."""
        return self._request(
            operation, path, parse_success_body, seconds=seconds, method=method, body=body
        )

    def _update_allowlist(
        self,
        attachment: Attachment,
        update: Callable[[frozenset[str]], frozenset[str]],
        seconds: float,
    ) -> None:
        """Read an allowlist, apply `update` and write it back, until no change is needed.

        OpenRouter rejects an allowlist that contains deleted keys, so after a 400 those are looked
        up and dropped.

        Nothing is written if the allowlist is empty or would become empty, because an empty
        allowlist allows all keys.

        Raises:
            TransientError: the timeout passed, or the key to add is not visible yet.
            TooLargeError: the allowlist is full.
        """
        operation = f"update the allowlist of the {attachment}"
        time_left = start_countdown(self._clock, operation, seconds)
        deleted_keys = frozenset[str]()
        path = _allowlist_path(attachment)
        field = _ALLOWLIST_FIELDS[attachment.kind]
        # The API has no check-and-set, so concurrent updates would overwrite each other. The lock
        # prevents that within this process, and the re-read repairs an overwrite that it sees.
        if not self._allowlist_lock.acquire(timeout=seconds):
            raise TransientError(
                SERVICE, operation, "timed out waiting for another allowlist update"
            )
        try:
            while True:
                listed = self.read_allowlist(attachment, time_left())
                desired = update(listed)
                if not listed or not desired or desired == listed:
                    return  # done, or the allowlist allows all keys, or would if it were emptied
                desired -= deleted_keys
                if not desired or desired == listed:
                    raise TransientError(SERVICE, operation, _KEY_NOT_VISIBLE_MESSAGE)
                try:
                    body = {field: sorted(desired)}
                    self._write(operation, "PATCH", path, body, time_left())
                except RejectedError as error:
                    is_bad_request = error.status == 400
                    newly_deleted = {
                        key_hash
                        for key_hash in desired
                        if is_bad_request and self._get_key(key_hash, time_left()) is None
                    }
                    if not newly_deleted and is_bad_request and len(desired) > MAX_ALLOWLIST_KEYS:
                        raise TooLargeError(
                            SERVICE, operation, *_ALLOWLIST_FULL, status=400
                        ) from None
                    if not newly_deleted:
                        raise
                    deleted_keys |= newly_deleted
        finally:
            self._allowlist_lock.release()


def _allowlist_path(attachment: Attachment) -> str:
    return f"{LISTING_PATHS[attachment.kind]}/{attachment.id}"


def start_countdown(clock: Clock, operation: str, seconds: float) -> Callable[[], float]:
    """Return a function that returns the seconds left, and raises `TransientError` on timeout."""
    deadline = clock.monotonic() + seconds

    def time_left() -> float:
        if (remaining := deadline - clock.monotonic()) <= 0:
            raise TransientError(SERVICE, operation, "timed out")
        return remaining

    return time_left


def parse_success_body(result: RequestResult) -> Mapping[str, Any] | None:
    """Return the JSON object of a complete 2xx response, or None for any other result."""
    return result.success_body


def _parse_attachment_page(
    kind: AttachmentKind, result: RequestResult
) -> tuple[list[_AttachmentRow], int] | None:
    """Return a page's rows and the total count, or None if the response is malformed."""
    body = result.success_body or {}
    parsed_rows: list[_AttachmentRow] = []
    rows = body.get("data")
    total = body.get("total_count")
    if not isinstance(rows, list) or type(total) is not int:
        return None
    for row in rows:
        entry = row if isinstance(row, dict) else {}
        if kind.is_allowlist:
            attachment_id = entry.get("id")
            keys = _get_allowlist_field(entry, _ALLOWLIST_FIELDS[kind])
        else:
            attachment_id = entry.get("guardrail_id")
            keys = [entry.get("key_hash")]
        if not is_valid_id(attachment_id) or not is_text_list(keys):
            return None
        parsed_rows.append((Attachment(kind, attachment_id), keys, entry))
    return parsed_rows, total


def _parse_allowlist(field: str, result: RequestResult) -> frozenset[str] | None:
    """Return an allowlist's key hashes (empty if it allows all keys), or None if malformed."""
    row = (result.success_body or {}).get("data")
    keys = _get_allowlist_field(row, field) if isinstance(row, dict) else None
    return frozenset(keys) if is_text_list(keys) else None


def is_text_list(value: object) -> TypeGuard[list[str]]:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def is_valid_id(text: object) -> TypeGuard[str]:
    """Return whether a value is an id that is safe to use in a URL path."""
    return isinstance(text, str) and _ID_PATTERN.fullmatch(text) is not None


def _get_allowlist_field(row: Mapping[str, Any], field: str) -> object:
    """Return a row's list of keys. Null means all keys; a missing field is malformed (None)."""
    return [] if field in row and row[field] is None else row.get(field)


def uses_key_name(destination: Mapping[str, Any]) -> bool:
    """Return whether an enabled destination filters by key name, or has the name in its S3 path."""
    if destination.get("enabled") is False:
        return False
    config = _as_object(destination.get("config"))
    filters = _as_object(destination.get("filter_rules"))
    if "{apiKeyName}" in str(config.get("pathTemplate")):
        return True
    groups = _as_object_list(filters.get("groups")) if filters.get("enabled") is not False else []
    return any(
        _depends_on_name(rule) for group in groups for rule in _as_object_list(group.get("rules"))
    )


def _depends_on_name(rule: Mapping[str, Any]) -> bool:
    """Return whether a filter rule could stop matching when a rotation changes the key's name."""
    operator = rule.get("operator")
    value = str(rule.get("value"))
    if rule.get("field") != "api_key_name" or operator in ("exists", "not_exists"):
        return False
    # Only the last part of a name that rotator gives changes from key to key.
    is_stable_prefix = value.startswith(_MARKER_PREFIX) and value.endswith("/")
    return not (is_stable_prefix and operator in _PREFIX_SAFE_OPERATORS)


def _as_object(value: object) -> Mapping[str, Any]:
    """Return the value if it is a JSON object, and otherwise an empty mapping."""
    return value if isinstance(value, dict) else {}


def _as_object_list(value: object) -> list[Mapping[str, Any]]:
    """Return a list's items with each non-object replaced by ``{}``, or ``[]`` for a non-list."""
    return [_as_object(item) for item in value] if isinstance(value, list) else []
