"""What is stored of spending: the books, what others may read of them, and weeks and months that are over."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from rotator.core.spending.usage import PeriodLength, PeriodUsage, UsageSnapshot, format_period_name
from rotator.engine.context import Context, log
from rotator.engine.storage.chunking import read_chunked_document
from rotator.errors import RejectedError
from rotator.ports import LedgerRecord, LedgerStore

CURRENT_REPORT_NAME = "so-far"
"""What others may read, and what the second and third release go on from."""

KEY_USAGE_NAME = "keys"
"""The books themselves."""

PERIOD_LENGTHS: tuple[PeriodLength, ...] = ("weekly", "monthly")


def spend_document_name(period: str) -> str:
    """Return the name of the document that keeps a period, such as ``spend/2026-12``."""
    return f"spend/{period}"


def iter_spend_document_names(now: datetime) -> Iterator[str]:
    """Yield the names of all reports of the last year."""
    yield from map(spend_document_name, (CURRENT_REPORT_NAME, KEY_USAGE_NAME))
    days = (now - timedelta(days=each) for each in range(0, 371, 7))
    periods = dict.fromkeys(
        format_period_name(length, day) for day in days for length in PERIOD_LENGTHS
    )
    yield from map(spend_document_name, periods)


def read_period_usage(ledgers: LedgerStore, name: str) -> PeriodUsage | None:
    """Return what was spent in a week or month that is over, or None if nobody wrote it down.

    Raises:
        ServiceError: Vault did not answer, or the document is damaged.
    """
    record = read_chunked_document(ledgers, spend_document_name(name))
    try:
        return PeriodUsage.from_json(record.document) if record.document is not None else None
    except (ValueError, TypeError, KeyError, AttributeError):
        told = "the document is damaged: restore an older version"
    raise RejectedError("vault", f"read {spend_document_name(name)}", told)


def read_stored_usage(ledgers: LedgerStore) -> tuple[LedgerRecord, UsageSnapshot | None]:
    """Return the stored books, and what they were read from.

    Raises:
        ServiceError: Vault did not answer.
    """
    record = read_chunked_document(ledgers, spend_document_name(KEY_USAGE_NAME))
    books = decode_usage(record)
    return record, books or decode_usage(
        read_chunked_document(ledgers, spend_document_name(CURRENT_REPORT_NAME))
    )


def decode_usage(record: LedgerRecord) -> UsageSnapshot | None:
    """Return the books that a document holds, or None."""
    if record.document is None:
        return None
    try:
        return UsageSnapshot.from_json(record.document)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError):
        log.error("a document on spending is damaged, and is written anew")
        return None


def load_usage(context: Context) -> UsageSnapshot | None:
    """Return the books as this process knows them, or as they were stored last.

    Raises:
        ServiceError: Vault did not answer.
    """
    if context.fleet.usage.latest is None:
        try:
            context.fleet.usage.store(read_stored_usage(context.ledgers)[1])
        except (
            RejectedError
        ) as error:  # a right that is missing must not keep a target without a key
            log.warning("what deleted keys had spent is unknown: %s", error)
    return context.fleet.usage.latest
