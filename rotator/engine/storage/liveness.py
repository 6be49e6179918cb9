"""Writes the sign of life, and reads it. It needs no audit event: it also says that none can be written."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from rotator.core.keys.installation import INSTALLATION_DOCUMENT as INSTALLATION
from rotator.core.model.liveness import LIVENESS_INTERVAL, NO_RUN_MESSAGE, LastRun
from rotator.engine.context import Context, log
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import AuditUnavailableError, CheckAndSetConflictError, ServiceError
from rotator.ports import LedgerRecord, LedgerStore

LIVENESS_DOCUMENT = spend_document_name("last-run")
"""It is beside the spending reports because Vault policies of the second release allow that place."""


def write_liveness(context: Context, *, rules_digest: str, is_daemon: bool) -> float:
    """Write that this process looks after the targets, and return in how many seconds to do so again.

    Several processes together write no more often than one, unless they have something else to say.

    Args:
        rules_digest: of the configuration in force.
        is_daemon: whether this is a daemon.
    """
    try:
        context.audit.check()
        records = True
    except AuditUnavailableError as error:
        log.error("the audit trail cannot be written: %s", error)
        records = False
    try:
        record = context.ledgers.read(LIVENESS_DOCUMENT)
        now, former = record.vault_time, _decode_last_run(record)
        same = former is not None and (former.can_write_audit, former.rules_digest) == (
            records,
            rules_digest,
        )
        if former is not None and same and former.is_healthy(now):
            left = former.at + LIVENESS_INTERVAL - now
            if timedelta() < left <= LIVENESS_INTERVAL and former.is_daemon_running(now):
                return left.total_seconds()
        next_at = now + LIVENESS_INTERVAL if is_daemon else None
        sign = LastRun(now, context.identity.host, records, next_at, rules_digest)
        context.ledgers.write(LIVENESS_DOCUMENT, sign.to_json(), record.version)
    except CheckAndSetConflictError:
        pass  # another process has just done so
    except ServiceError as error:
        log.debug("no sign of life could be written: %s", error)
    return LIVENESS_INTERVAL.total_seconds()


def mark_daemon_stopped(context: Context) -> None:
    """Write that the daemon on this machine has stopped, if its sign of life is the last one."""
    with suppress(ServiceError):
        record = context.ledgers.read(LIVENESS_DOCUMENT)
        former, now = _decode_last_run(record), record.vault_time
        if (
            former is not None
            and former.host == context.identity.host
            and former.is_daemon_running(now)
        ):
            sign = replace(former, at=now, next_at=now)
            context.ledgers.write(LIVENESS_DOCUMENT, sign.to_json(), record.version)


def read_last_run(ledgers: LedgerStore, rules_digest: str) -> tuple[LastRun | None, str] | None:
    """Return the last sign of life and what it means now, or None if rotator has done nothing yet.

    If there is no sign, somebody only rotates by hand, and no old key is ever disabled.
    """
    try:
        record = ledgers.read(LIVENESS_DOCUMENT)
        if (found := _decode_last_run(record)) is not None:
            return found, found.describe(record.vault_time, rules_digest)
        return (None, NO_RUN_MESSAGE) if ledgers.read(INSTALLATION).version else None
    except ServiceError:
        return None  # then much more is amiss, and said


def _decode_last_run(record: LedgerRecord) -> LastRun | None:
    try:
        return LastRun.from_json(record.document) if record.document is not None else None
    except (ValueError, TypeError, KeyError):
        return None
