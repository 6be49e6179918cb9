"""Reads and writes the documents beside the ledgers, and keeps Vault from expiring them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, TypeVar

from rotator.core.planner.kv_refresh import compute_refresh_time
from rotator.engine.context import Context, log
from rotator.engine.storage.audit import run_audited
from rotator.errors import (
    STORE,
    AuditUnavailableError,
    CheckAndSetConflictError,
    ServiceError,
    TransientError,
)
from rotator.ports import LedgerStore, WrittenVersion

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class StoredDocument(Generic[T]):
    """A document beside the ledgers that holds one value, and that several processes update.

    Attributes:
        operation: the name of its writes in the audit trail.
        decode: also decides what a damaged document means. It gets None for a missing document.
    """

    name: str
    operation: str
    decode: Callable[[Mapping[str, Any] | None], T]
    encode: Callable[[T], Mapping[str, Any]]
    max_attempts: int = 5

    def read(self, ledgers: LedgerStore) -> T:
        """Return the stored value. Raises `ServiceError` if the read fails."""
        return self.decode(ledgers.read(self.name).document)

    def update(self, context: Context, change: Callable[[T, datetime], T | None]) -> T:
        """Change the value by check-and-set, and return the value that is stored afterwards.

        Args:
            change: gets the stored value and the store's time, and returns the new value, or None
                to write nothing. It is called again after each conflict.

        Raises:
            ServiceError, AuditUnavailableError: the document could not be read or written.
        """
        for _ in range(self.max_attempts):
            record = context.ledgers.read(self.name)
            stored = self.decode(record.document)
            changed = change(stored, record.vault_time)
            if changed is None:
                return stored
            document = self.encode(changed)
            if write_document(context, self.name, document, record.version, self.operation):
                return changed
        raise TransientError(STORE, f"write {self.name}", "other processes keep writing it")


def write_document(
    context: Context, name: str, document: Mapping[str, Any], version: int, operation: str
) -> WrittenVersion | None:
    """Write a document by check-and-set on `version`, with an audit event.

    `version` is 0 to create the document. `operation` is the step's name in the audit trail.

    Returns:
        The new version, or None if another process has written the document first.

    Raises:
        ServiceError, AuditUnavailableError: the write failed, or its outcome is unknown.
    """
    from rotator.events import LedgerChange, Phase

    op = f"{context.new_id()}/{operation}"
    intent = LedgerChange(phase=Phase.INTENT, op=op, change=name, base_version=version)
    with suppress(CheckAndSetConflictError):
        return run_audited(context, intent, lambda: context.ledgers.write(name, document, version))
    return None


def refresh_expiring_documents(context: Context, names: Iterable[str]) -> None:
    """Rewrite, unchanged, the documents that Vault's `delete_version_after` would soon delete.

    If the first existing document does not expire, the others are assumed not to either, so this
    usually costs one read. Errors are logged, and the next call tries again.
    """
    pending = deque(names)
    try:
        while pending:
            record = context.ledgers.read(name := pending.popleft())
            refresh_at = compute_refresh_time(record.created_time, record.deletion_time)
            if record.document is None:
                continue
            if refresh_at is None:
                return
            # A chunked document's other parts expire too.
            if "." not in name:
                parts = record.document.get("parts") or ()
                pending.extendleft(f"{name}.{number}" for number in range(2, len(parts) + 2))
            if refresh_at <= record.vault_time:
                write_document(context, name, record.document, record.version, "again")
    except (ServiceError, AuditUnavailableError) as error:
        log.warning(
            "failed to refresh documents that `delete_version_after` will delete: %s", error
        )
