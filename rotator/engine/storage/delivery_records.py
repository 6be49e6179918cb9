"""Reads and writes each target's `DeliveryRecord`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from rotator.core.model.application_files import DeliveryProgress, DeliveryRecord
from rotator.engine.context import Context
from rotator.engine.storage.documents import write_document
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import STORE, TransientError
from rotator.ports import LedgerStore

_MAX_WRITE_ATTEMPTS = 5


def delivery_document_name(target: str) -> str:
    """Return a record's name. It is beside the spending reports, where Vault policies allow it."""
    return spend_document_name(f"delivery-{target}")


def read_delivery_record(ledgers: LedgerStore, target: str) -> DeliveryRecord:
    """Return a target's record, which is empty if there is none.

    Raises:
        ServiceError: the read failed.
    """
    return _decode(ledgers.read(delivery_document_name(target)).document)


def update_delivery_record(
    context: Context, target: str, change: Callable[[DeliveryRecord], DeliveryRecord]
) -> DeliveryRecord:
    """Apply a change to a target's current record, write it if it differs, and return it.

    Raises:
        ServiceError, AuditUnavailableError: the record could not be read or written.
    """
    name = delivery_document_name(target)
    for _ in range(_MAX_WRITE_ATTEMPTS):
        stored = context.ledgers.read(name)
        current = _decode(stored.document)
        changed = change(current)
        if changed == current or write_document(
            context, name, _encode(changed), stored.version, "delivery"
        ):
            return changed
    raise TransientError(STORE, f"write {name}", "other processes keep writing it")


def _encode(record: DeliveryRecord) -> dict[str, Any]:
    return {
        "files": list(record.files),
        "imported_from": list(record.imported_from),
        "publication": record.progress.publication,
        "files_done": sorted(record.progress.files),
        "hooks_done": sorted(record.progress.hooks),
        "repair_count": record.repair_count,
        "repaired_at": record.repaired_at.isoformat() if record.repaired_at else None,
        "overwritten": record.overwritten,
    }


def _decode(document: Mapping[str, Any] | None) -> DeliveryRecord:
    """Return the record in a document. Damaged parts are empty, and the next write replaces them."""
    fields = document or {}

    def strings(name: str) -> tuple[str, ...]:
        values = fields.get(name)
        if not isinstance(values, list):
            return ()
        return tuple(value for value in values if isinstance(value, str) and "\0" not in value)

    progress = DeliveryProgress(
        str(fields.get("publication", "")),
        frozenset(strings("files_done")),
        frozenset(strings("hooks_done")),
    )
    overwritten = str(fields.get("overwritten", ""))
    record = DeliveryRecord(
        strings("files"), strings("imported_from"), progress, overwritten=overwritten
    )
    with suppress(KeyError, TypeError, ValueError):
        repaired_at = datetime.fromisoformat(fields["repaired_at"]).astimezone(UTC)
        return replace(record, repair_count=int(fields["repair_count"]), repaired_at=repaired_at)
    return record
