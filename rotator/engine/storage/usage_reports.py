"""Names and reads the stored spending documents: key usage, the daily report and closed periods."""

from __future__ import annotations

from datetime import datetime, timedelta

from rotator.core.spending.usage import PeriodLength, PeriodUsage, UsageSnapshot, format_period_name
from rotator.engine.context import Context, log
from rotator.engine.storage.chunking import read_chunked_document
from rotator.errors import STORE, RejectedError
from rotator.ports import LedgerRecord, LedgerStore

CURRENT_REPORT_NAME = "so-far"
"""The daily per-target report. Other programs read it, and 0.2.0 and 0.3.0 continue from it."""

KEY_USAGE_NAME = "keys"
"""The usage of each key, from which all reports are computed."""

PERIOD_LENGTHS: tuple[PeriodLength, ...] = ("weekly", "monthly")


def spend_document_name(period: str) -> str:
    """Return the name of a document in the spending folder, such as ``spend/2026-12``."""
    return f"spend/{period}"


def list_recent_periods(now: datetime) -> list[str]:
    """Return the names of the last year's weeks and months."""
    days = (now - timedelta(days=days_ago) for days_ago in range(0, 371, 7))
    periods = dict.fromkeys(
        format_period_name(length, day) for day in days for length in PERIOD_LENGTHS
    )
    return list(periods)


def read_period_usage(ledgers: LedgerStore, name: str) -> PeriodUsage | None:
    """Return the report of a closed week or month, or None if none was stored.

    Raises:
        ServiceError: the read failed, or the document is damaged.
    """
    record = read_chunked_document(ledgers, spend_document_name(name))
    try:
        return PeriodUsage.from_json(record.document) if record.document is not None else None
    except (ValueError, TypeError, KeyError, AttributeError):
        cause = "the document is damaged: restore an older version"
    raise RejectedError(STORE, f"read {spend_document_name(name)}", cause)


def read_stored_usage(ledgers: LedgerStore) -> tuple[LedgerRecord, UsageSnapshot | None]:
    """Return the record of the key usage document, and the stored usage or None.

    If that document is missing or damaged, the usage comes from the daily report.

    Raises:
        ServiceError: a read failed.
    """
    record = read_chunked_document(ledgers, spend_document_name(KEY_USAGE_NAME))
    usage = decode_usage(record)
    return record, usage or decode_usage(
        read_chunked_document(ledgers, spend_document_name(CURRENT_REPORT_NAME))
    )


def decode_usage(record: LedgerRecord) -> UsageSnapshot | None:
    """Decode a usage document, or return None if it is missing or damaged."""
    if record.document is None:
        return None
    try:
        return UsageSnapshot.from_json(record.document)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError):
        log.error("a spending document is damaged and will be rewritten")
        return None


def load_usage(context: Context) -> UsageSnapshot | None:
    """Return the cached usage, reading it from the store if none is cached. None if it is unknown.

    Raises:
        ServiceError: the read failed for a reason other than a rejection.
    """
    if context.fleet.usage.latest is None:
        try:
            context.fleet.usage.store(read_stored_usage(context.ledgers)[1])
        except RejectedError as error:
            # A missing permission must not keep a target from getting a key.
            log.warning("failed to read the spending of deleted keys: %s", error)
    return context.fleet.usage.latest
