"""Records when rotator first noticed that a served key is older than its schedule.

The rotations that `max_age` requires of such keys are spread from that time. The record is a
document beside the ledger, because 0.6.0 rejects new ledger fields.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from datetime import datetime

from rotator.core.model.snapshot import Snapshot
from rotator.engine.context import Context, log
from rotator.engine.storage.chunking import read_chunked_document, write_chunked_document
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import AuditUnavailableError, ServiceError


def read_age_noticed_at(context: Context, snapshot: Snapshot) -> datetime | None:
    """Return the recorded time, or None if there is none or it cannot be read."""
    if (subject := _identify_schedule(snapshot)) is not None:
        with suppress(ServiceError):
            record = read_chunked_document(context.ledgers, _document_name(snapshot))
            with suppress(KeyError, TypeError, ValueError):
                return datetime.fromisoformat((record.document or {})[subject])
    return None


def record_age_noticed(context: Context, snapshot: Snapshot) -> None:
    """Record the current time if the served key needs a record and has none. Errors are logged."""
    subject = _identify_schedule(snapshot)
    if subject is None or snapshot.age_noticed_at is not None:
        return
    name = _document_name(snapshot)
    try:
        record = read_chunked_document(context.ledgers, name)
        if subject not in (record.document or {}):
            document = {subject: record.vault_time.isoformat()}
            write_chunked_document(context, name, document, record.version, "spending")
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("target %s: failed to schedule `max_age`: %s", snapshot.target.name, error)


def _identify_schedule(snapshot: Snapshot) -> str | None:
    """Return a text that changes with each adoption or rollback, or None if no record is needed."""
    served = snapshot.served if snapshot.observed_ledger.ledger is not None else None
    if (
        served is None
        or snapshot.target.policy.max_age is None
        or served.age_from == served.due_from
    ):
        return None
    return f"{served.hash[:12]} {served.due_from.timestamp():.0f}"


def _document_name(snapshot: Snapshot) -> str:
    """Return a name among the spending reports, because existing Vault policies allow that path."""
    digest = hashlib.sha256(snapshot.target.name.encode()).hexdigest()
    return spend_document_name(f"max-age-{digest[:16]}")
