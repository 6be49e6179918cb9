"""Documents about all targets, which may be more than Vault takes as one secret.

What fits is stored as one document. Of a larger one, the first part has the document's name, and in
`parts` the versions of the others: ``NAME.2``, ``NAME.3`` and so on. It is written last. So a reader
finds either all old parts or all new ones, whatever became of a writer.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from rotator.core.secret_size import (
    MAX_SECRET_BYTES_ON_CONSUL,
    measure_json_bytes,
    split_into_chunks,
)
from rotator.engine.context import Context
from rotator.engine.storage.documents import write_document
from rotator.errors import TooLargeError, TransientError
from rotator.ports import LedgerRecord, LedgerStore

_PART_INDEX_BYTES = 1000
"""Bytes for the versions of other parts."""

_CHUNKED_FIELDS = ("targets", "allowances", "keys")
"""The fields whose entries are divided among the parts. Release 2 reads only the first part, so it
has as many of the targets as it can."""


def read_chunked_document(ledgers: LedgerStore, name: str) -> LedgerRecord:
    """Return a document with the entries of all its parts. If one is missing, it has none.

    Raises:
        ServiceError: Vault did not answer.
    """
    record = ledgers.read(name)
    document = dict(record.document or {})
    versions = document.pop("parts", None)
    if not isinstance(versions, list):
        return record
    fields = {field: document.pop(field) for field in _CHUNKED_FIELDS if field in document}
    for part in _read_parts(ledgers, name, versions):
        if part is None or not all(isinstance(part.get(field), dict) for field in fields):
            return replace(record, document=document)
        fields = {field: {**part[field], **entries} for field, entries in fields.items()}
    return replace(record, document={**document, **fields})


def _read_parts(
    ledgers: LedgerStore, name: str, versions: list[int]
) -> Iterator[Mapping[str, Any] | None]:
    for number, version in enumerate(versions, 2):
        place = f"{name}.{number}"
        # Vault may have dropped that version. The current one has much the same.
        yield ledgers.read(place, version).document or ledgers.read(place).document


def write_chunked_document(
    context: Context, name: str, document: Mapping[str, Any], version: int, operation: str
) -> bool:
    """Write a document in as many parts as it needs, if this version of it is current.

    Returns False if it is not: another process was first.

    Raises:
        ServiceError, AuditUnavailable: it was not written, or nobody knows.
    """
    rest = {key: each for key, each in document.items() if key not in _CHUNKED_FIELDS}
    fields = {key: document[key] for key in _CHUNKED_FIELDS if key in document}
    largest = context.fleet.document_size.max_bytes
    first, *others = split_into_chunks(
        fields, measure_json_bytes(rest) + _PART_INDEX_BYTES, largest
    )
    try:
        if others:
            if context.ledgers.read(name).version != version:
                return False
            rest["parts"] = [
                _write_part(context, f"{name}.{number}", {**rest, **part}, operation)
                for number, part in enumerate(others, 2)
            ]
        return write_document(context, name, {**rest, **first}, version, operation) is not None
    except TooLargeError:
        if largest == MAX_SECRET_BYTES_ON_CONSUL:
            raise
        context.fleet.document_size.lower_to_consul_limit()
        return write_chunked_document(context, name, document, version, operation)


def _write_part(context: Context, name: str, part: Mapping[str, Any], operation: str) -> int:
    written = write_document(context, name, part, context.ledgers.read(name).version, operation)
    if written is None:
        raise TransientError("vault", f"write {name}", "another process is writing it")
    return written.version
