"""The two ports that Vault's KV engine (version 2) serves: consumers' secrets, and our documents.

Every write is a check-and-set, and one whose answer was lost is settled by a read.
https://developer.hashicorp.com/vault/api-docs/secret/kv/kv-v2
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, TypeGuard

from hvac.api.secrets_engines import KvV2
from hvac.utils import format_url

from rotator.adapters.vault.client import MountedPath, VaultClient
from rotator.adapters.vault.errors import (
    SERVICE,
    VaultResponse,
    describe_missing_capability,
    is_node_unavailable,
)
from rotator.errors import (
    CheckAndSetConflictError,
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TooLargeError,
    TransientError,
)
from rotator.ports import LedgerRecord, SecretMetadata, SecretVersion, WrittenVersion
from rotator.secret import Secret, SecretFields


class VaultSecretStore:
    """`rotator.ports.SecretStore` on Vault."""

    def __init__(self, client: VaultClient) -> None:
        self._vault = client

    def metadata(self, path: str) -> SecretMetadata:
        """Return the current version's number and time; see the port."""
        return self._vault.consistency.read(path, lambda: self._fetch_metadata(path))

    def _fetch_metadata(self, path: str) -> SecretMetadata:
        operation = f"read metadata of {path}"
        place = self._vault.locate(path)
        answer = self._vault.call(
            operation,
            lambda via: KvV2(via).read_secret_metadata(place.rest, mount_point=place.mount),
            needs=f"read on {place.metadata}",
            absent=True,
        )
        now = _require_vault_time(operation, answer)
        current = answer.data.get("current_version")
        if answer.status == 404 or (current == 0 and current is not False):
            return SecretMetadata(
                0, None, now, live=False, path_problem=_find_path_problem(self._vault, path)
            )
        version = (answer.data.get("versions") or {}).get(str(current))
        if not _is_version_number(current) or not isinstance(version, dict):
            raise _malformed_response_error(operation)
        created = _parse_timestamp(version.get("created_time"))
        if created is None:
            raise _malformed_response_error(operation)
        # A deletion may be planned. Vault's clock has no fraction: within this second is past.
        deleted = _parse_timestamp(version.get("deletion_time"))
        live = version.get("destroyed") is not True and (
            deleted is None or deleted >= now + timedelta(seconds=1)
        )
        return SecretMetadata(current, created, now, deleted, live=live)

    def read(self, path: str, version: int | None = None) -> SecretVersion:
        """Return the current version with its value, or the given one; see the port.

        A version that never was, or that Vault has dropped, is number 0 without a value.
        """
        found = _read_consistently(self._vault, path, version)
        fields = None if found.document is None else SecretFields(found.document)
        return SecretVersion(
            found.version, found.created_time, found.vault_time, found.deletion_time, fields=fields
        )

    def write(self, path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        """Write all fields by check-and-set; see the port."""
        if not cas and (mistake := _find_path_problem(self._vault, path)):
            raise RejectedError(SERVICE, f"write {path}", mistake)
        return _write_with_failover(self._vault, path, fields.reveal(), cas)

    def read_reference(self, path: str, field: str) -> Secret:
        """Return one field of a secret, such as the management key that is kept in Vault.

        Raises:
            Refused: the secret or the field is not there, or is not text.
            Transient, Unauthorised: as for every read.
        """
        found = self.read(path)
        value = None if found.fields is None else found.fields.get_secret(field)
        if value is None:
            what = "secret" if found.fields is None else f"text in field {field}"
            raise RejectedError(SERVICE, f"read {path}", f"there is no {what}")
        return value


class VaultLedgerStore:
    """`rotator.ports.LedgerStore` on Vault: each document is the data of one KV secret."""

    def __init__(self, client: VaultClient, state_prefix: str) -> None:
        """Use a client's connections and token.

        Args:
            state_prefix: mount and prefix of all documents (``rotator/prod``).
        """
        self._vault = client
        self._prefix = state_prefix.rstrip("/")

    def read(self, name: str, version: int | None = None) -> LedgerRecord:
        """Return a document with its version, the current one or the given one; see the port."""
        return _read_consistently(self._vault, f"{self._prefix}/{name}", version)

    def write(self, name: str, document: Mapping[str, Any], cas: int) -> WrittenVersion:
        """Write a document by check-and-set; see the port."""
        return _write_with_failover(self._vault, f"{self._prefix}/{name}", document, cas)

    def names(self, folder: str) -> tuple[str, ...]:
        """Return what is in a folder; see the port.

        Our token is asked first if it may: a refusal would cost a login.
        """
        place = self._vault.locate(f"{self._prefix}/{folder}-")
        right = place.metadata.removesuffix("-")
        rights = self._vault.capabilities([right])
        if rights is not None and not rights[right] & {"list", "root"}:
            needs = describe_missing_capability(f"list on {right}")
            raise RejectedError(SERVICE, f"list {self._prefix}/{folder}", needs, status=403)
        return list_folder(self._vault, place)

    def remove(self, name: str) -> None:
        """Delete a document for good, with all its versions. It does not matter if it is already gone.

        Raises:
            ServiceError: it may still be there.
        """
        place = self._vault.locate(f"{self._prefix}/{name}")
        self._vault.call(
            f"delete {self._prefix}/{name}",
            lambda via: KvV2(via).delete_metadata_and_all_versions(place.rest, place.mount),
            needs=f"delete on {place.metadata}",
            changes=True,
        )
        self._vault.consistency.record(f"{self._prefix}/{name}", 0)


def strip_api_data_segment(vault: VaultClient, path: str) -> str:
    """Return a path without the ``data/`` that Vault's API has after the mount.

    It stays if there is something in such a folder, or if our token may not look.
    """
    if "/data/" not in path:
        return path
    place = vault.locate(path)
    meant = place.rest.removeprefix("data/")
    try:
        if meant == place.rest or VaultLedgerStore(vault, f"{place.mount}/data").names(""):
            return path
    except RejectedError:
        return path
    return f"{place.mount}/{meant}"


def _find_path_problem(vault: VaultClient, path: str) -> str:
    """Say why no first version should be written to a path, or return ""."""
    meant = strip_api_data_segment(vault, path)
    told = f'only Vault\'s API has "data/" after the mount\nwrite "{meant}"'
    return told if meant != path else ""


def list_folder(vault: VaultClient, inside: MountedPath) -> tuple[str, ...]:
    """Return what is in a folder, given as the path of ``-`` in it. What ends with a slash is one, too.

    Not every proxy knows the method LIST, so this is a GET.
    """
    folder = inside.metadata.removesuffix("-")
    answer = vault.call(
        f"list {inside.mount}/{inside.rest.removesuffix('-')}".rstrip("/"),
        lambda via: via.get(format_url("/v1/{folder}", folder=folder), params={"list": "true"}),
        needs=f"list on {folder}",
        absent=True,
    )
    return tuple(each for each in answer.data.get("keys") or () if isinstance(each, str))


def _read_consistently(vault: VaultClient, path: str, version: int | None) -> LedgerRecord:
    try:
        return vault.consistency.read(path, lambda: _fetch_version(vault, path, version), version)
    except TooLargeError as error:
        if error.status != 200:  # Vault's own limit
            raise
        which = "the current version" if version is None else f"version {version}"
        detail = f"{which} of the secret is too large: {error.detail}"
        if version is None:
            detail += "\nmove its large fields to another secret, and write a version without them"
        raise TooLargeError(SERVICE, error.operation, detail, status=error.status) from None


def _fetch_version(vault: VaultClient, path: str, version: int | None) -> LedgerRecord:
    operation = f"read {path}"
    place = vault.locate(path)
    answer = vault.call(
        operation,
        lambda via: KvV2(via).read_secret_version(
            place.rest,
            version=version,
            mount_point=place.mount,
            raise_on_deleted_version=False,  # leaving it out warns
        ),
        needs=f"read on {place.data}",
        absent=True,
    )
    now = _require_vault_time(operation, answer)
    if answer.status == 404 and not answer.data:
        return LedgerRecord(0, None, now, document=None)
    data, metadata = answer.data.get("data"), answer.data.get("metadata")
    if not isinstance(metadata, dict) or not isinstance(data, dict | None):
        raise _malformed_response_error(operation)
    number, created = metadata.get("version"), _parse_timestamp(metadata.get("created_time"))
    if not _is_version_number(number) or created is None:
        raise _malformed_response_error(operation)
    ends = _parse_timestamp(metadata.get("deletion_time"))
    return LedgerRecord(number, created, now, ends, document=data)


def _write_with_failover(
    vault: VaultClient, path: str, data: Mapping[str, Any], cas: int
) -> WrittenVersion:
    """Write by check-and-set. If the node is unavailable, read, and then repeat the write on another node.

    Every attempt has the same `cas`, so at most one of them takes effect.
    """
    document = _round_trip_json(f"write {path}", data)
    vault.locate(path)  # a failure here is not a failed write
    lost: OutcomeUnknownError | None = None  # an attempt that may have taken effect, or still may
    for _ in vault.attempts():
        try:
            return _send_write(vault, path, document, cas)
        except ServiceError as error:
            failure = error
        if isinstance(failure, CheckAndSetConflictError):
            vault.consistency.record_conflict(path, cas)
        lost = failure if isinstance(failure, OutcomeUnknownError) else lost
        if lost is None and not is_node_unavailable(failure):
            break
        current, outcome = _read_write_outcome(vault, path, document, cas)
        # If no attempt can have taken effect, an identical version is another writer's.
        if lost is not None and isinstance(outcome, WrittenVersion):
            return outcome
        if lost is not None and isinstance(outcome, CheckAndSetConflictError):
            raise outcome
        if current != cas or not is_node_unavailable(failure):
            break
    raise lost or failure


def _send_write(
    vault: VaultClient, path: str, document: dict[str, Any], cas: int
) -> WrittenVersion:
    operation, place = f"write {path}", vault.locate(path)
    answer = vault.call(
        operation,
        lambda via: KvV2(via).create_or_update_secret(
            place.rest, secret=document, cas=cas, mount_point=place.mount
        ),
        needs=f"{'update' if cas else 'create'} on {place.data}",
        changes=True,
    )
    created = _parse_timestamp(answer.data.get("created_time"))
    if answer.data.get("version") != cas + 1 or created is None:
        raise OutcomeUnknownError(SERVICE, operation, "the answer does not say that it was written")
    vault.consistency.record(path, cas + 1)
    # A proxy may remove the Date; the time of the write is Vault's clock as well.
    now, ends = answer.date, _parse_timestamp(answer.data.get("deletion_time"))
    return WrittenVersion(cas + 1, created, now or created.replace(microsecond=0), ends)


def _read_write_outcome(
    vault: VaultClient, path: str, document: Mapping[str, Any], cas: int
) -> tuple[int | None, WrittenVersion | CheckAndSetConflictError | None]:
    """Read what became of an unconfirmed write. Return the current version and the outcome, if known.

    Exactly one writer made version ``cas + 1``. As long as there is none, the write may still
    arrive.
    """
    try:
        current = found = _read_consistently(vault, path, None)
        if found.version > cas + 1:
            found = _read_consistently(vault, path, cas + 1)
    except ServiceError:
        return None, None
    if found.version != cas + 1 or found.document is None or found.created_time is None:
        return current.version, None
    if is_same_json(found.document, document):
        written = WrittenVersion(
            found.version, found.created_time, found.vault_time, found.deletion_time
        )
        return current.version, written
    detail = "the answer was lost, and another writer made this version"
    return current.version, CheckAndSetConflictError(SERVICE, f"write {path}", detail)


def is_same_json(read: object, sent: object) -> bool:
    """Return whether what Vault gave back is what it was given.

    Vault keeps every number as a 64-bit float (1.21 returned 9007199254740993 as
    9007199254740992, and 50.0 as 50), and Python takes ``True`` for 1.
    """
    return _to_canonical_json(read) == _to_canonical_json(sent)


def _to_canonical_json(value: object) -> str:
    return json.dumps(json.loads(json.dumps(value), parse_int=float), sort_keys=True)


def _round_trip_json(operation: str, data: Mapping[str, Any]) -> dict[str, Any]:
    """Return what Vault will give back for this data, tuples as lists and so on.

    Raises:
        Refused: it cannot be written as JSON in UTF-8.
    """
    try:
        text = json.dumps(dict(data), allow_nan=False, ensure_ascii=False)
        text.encode()
    except (TypeError, ValueError, RecursionError):
        text = ""
    if not text:
        raise RejectedError(SERVICE, operation, "the data is not JSON")
    copy: dict[str, Any] = json.loads(text)
    return copy


def _require_vault_time(operation: str, answer: VaultResponse) -> datetime:
    """Return Vault's clock, without which no claim can be judged."""
    if answer.date is None:
        detail = "the answer has no Date header; a proxy may have removed it"
        raise TransientError(SERVICE, operation, detail)
    return answer.date


def _parse_timestamp(value: object) -> datetime | None:
    """Return an instant as Vault writes it (nanoseconds, cut to microseconds)."""
    try:
        parsed = datetime.fromisoformat(value) if isinstance(value, str) else None
        return parsed.astimezone(UTC) if parsed is not None and parsed.tzinfo else None
    except (ValueError, OverflowError):
        return None


def _is_version_number(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool) and value > 0


def _malformed_response_error(operation: str) -> TransientError:
    return TransientError(SERVICE, operation, "the answer is not that of a KV engine of version 2")
