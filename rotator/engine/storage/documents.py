"""Documents that belong to no single target: written with an audit event, and kept from deletion."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from rotator.core.planner.kv_refresh import compute_refresh_time
from rotator.engine.context import Context, log
from rotator.engine.storage.audit import run_audited
from rotator.errors import AuditUnavailableError, CheckAndSetConflictError, ServiceError
from rotator.ports import WrittenVersion


def write_document(
    context: Context, name: str, document: Mapping[str, Any], version: int, operation: str
) -> WrittenVersion | None:
    """Write a document if this version of it is current. If not, another process was first: None.

    Raises:
        ServiceError, AuditUnavailable: it was not written, or nobody knows.
    """
    from rotator.events import LedgerChange, Phase

    op = f"{context.new_id()}/{operation}"
    intent = LedgerChange(phase=Phase.INTENT, op=op, change=name, base_version=version)
    with suppress(CheckAndSetConflictError):
        return run_audited(context, intent, lambda: context.ledgers.write(name, document, version))
    return None


def refresh_expiring_documents(context: Context, names: Iterable[str]) -> None:
    """Write those documents again, unchanged, that Vault is going to delete (`delete_version_after`).

    Costs one read if it deletes none. What fails is tried again at the next look.
    """
    left = deque(names)
    try:
        while left:
            record = context.ledgers.read(name := left.popleft())
            at = compute_refresh_time(record.created_time, record.deletion_time)
            if record.document is None:
                continue
            if at is None:
                return
            if "." not in name:  # the other parts of a large one
                parts = record.document.get("parts") or ()
                left.extendleft(f"{name}.{number}" for number in range(2, len(parts) + 2))
            if at <= record.vault_time:
                write_document(context, name, record.document, record.version, "again")
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("cannot keep Vault from deleting rotator's documents: %s", error)
