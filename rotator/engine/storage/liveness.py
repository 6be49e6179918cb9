"""Writes the sign of life, and reads it. It needs no audit event: it also says that none can be written."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from rotator.core.keys.installation import DOCUMENT as INSTALLATION
from rotator.core.model.liveness import EVERY, NOBODY, LastRun
from rotator.engine.context import Context, log
from rotator.engine.storage.usage_reports import document_name
from rotator.errors import AuditUnavailable, CheckAndSetConflict, ServiceError
from rotator.ports import LedgerRecord, LedgerStore

DOCUMENT = document_name("last-run")
"""It is beside the spending reports because Vault policies of the second release allow that place."""


def give_sign(context: Context, *, rules: str, comes_again: bool) -> float:
    """Write that this process looks after the targets, and return in how many seconds to do so again.

    Several processes together write no more often than one, unless they have something else to say.

    Args:
        rules: of the configuration in force.
        comes_again: whether this is a daemon.
    """
    try:
        context.audit.check()
        records = True
    except AuditUnavailable as error:
        log.error("the audit trail cannot be written: %s", error)
        records = False
    try:
        record = context.ledgers.read(DOCUMENT)
        now, former = record.vault_time, _in(record)
        same = former is not None and (former.records, former.rules) == (records, rules)
        if former is not None and same and former.is_fine(now):
            left = former.at + EVERY - now
            if timedelta() < left <= EVERY and former.runs(now):
                return left.total_seconds()
        next_at = now + EVERY if comes_again else None
        sign = LastRun(now, context.identity.host, records, next_at, rules)
        context.ledgers.write(DOCUMENT, sign.to_json(), record.version)
    except CheckAndSetConflict:
        pass  # another process has just done so
    except ServiceError as error:
        log.debug("no sign of life could be written: %s", error)
    return EVERY.total_seconds()


def say_stopped(context: Context) -> None:
    """Write that the daemon on this machine has stopped, if its sign of life is the last one."""
    with suppress(ServiceError):
        record = context.ledgers.read(DOCUMENT)
        former, now = _in(record), record.vault_time
        if former is not None and former.host == context.identity.host and former.runs(now):
            sign = replace(former, at=now, next_at=now)
            context.ledgers.write(DOCUMENT, sign.to_json(), record.version)


def last_run(ledgers: LedgerStore, rules: str) -> tuple[LastRun | None, str] | None:
    """Return the last sign of life and what it means now, or None if rotator has done nothing yet.

    If there is no sign, somebody only rotates by hand, and no old key is ever disabled.
    """
    try:
        record = ledgers.read(DOCUMENT)
        if (found := _in(record)) is not None:
            return found, found.sentence(record.vault_time, rules)
        return (None, NOBODY) if ledgers.read(INSTALLATION).version else None
    except ServiceError:
        return None  # then much more is amiss, and said


def _in(record: LedgerRecord) -> LastRun | None:
    try:
        return LastRun.from_json(record.document) if record.document is not None else None
    except (ValueError, TypeError, KeyError):
        return None
