"""What is stored of spending: the books, what others may read of them, and weeks and months that are over."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from rotator.core.spending.usage import Books, Length, Period, name_of
from rotator.engine.context import Context, log
from rotator.engine.storage.chunking import read_whole
from rotator.errors import Refused
from rotator.ports import LedgerRecord, LedgerStore

SO_FAR = "so-far"
"""What others may read, and what the second and third release go on from."""

KEYS = "keys"
"""The books themselves."""

LENGTHS: tuple[Length, ...] = ("weekly", "monthly")


def document_name(period: str) -> str:
    """Return the name of the document that keeps a period, such as ``spend/2026-12``."""
    return f"spend/{period}"


def documents(now: datetime) -> Iterator[str]:
    """Yield the names of all reports of the last year."""
    yield from map(document_name, (SO_FAR, KEYS))
    days = (now - timedelta(days=each) for each in range(0, 371, 7))
    periods = dict.fromkeys(name_of(length, day) for day in days for length in LENGTHS)
    yield from map(document_name, periods)


def read_period(ledgers: LedgerStore, name: str) -> Period | None:
    """Return what was spent in a week or month that is over, or None if nobody wrote it down.

    Raises:
        ServiceError: Vault did not answer, or the document is damaged.
    """
    record = read_whole(ledgers, document_name(name))
    try:
        return Period.from_json(record.document) if record.document is not None else None
    except (ValueError, TypeError, KeyError, AttributeError):
        told = "the document is damaged: restore an older version"
    raise Refused("vault", f"read {document_name(name)}", told)


def read_books(ledgers: LedgerStore) -> tuple[LedgerRecord, Books | None]:
    """Return the stored books, and what they were read from.

    Raises:
        ServiceError: Vault did not answer.
    """
    record = read_whole(ledgers, document_name(KEYS))
    books = books_in(record)
    return record, books or books_in(read_whole(ledgers, document_name(SO_FAR)))


def books_in(record: LedgerRecord) -> Books | None:
    """Return the books that a document holds, or None."""
    if record.document is None:
        return None
    try:
        return Books.from_json(record.document)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError):
        log.error("a document on spending is damaged, and is written anew")
        return None


def open_books(context: Context) -> Books | None:
    """Return the books as this process knows them, or as they were stored last.

    Raises:
        ServiceError: Vault did not answer.
    """
    if context.fleet.usage.latest is None:
        try:
            context.fleet.usage.store(read_books(context.ledgers)[1])
        except Refused as error:  # a right that is missing must not keep a target without a key
            log.warning("what deleted keys had spent is unknown: %s", error)
    return context.fleet.usage.latest
