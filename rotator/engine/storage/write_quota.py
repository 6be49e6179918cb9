"""How many changes all processes made today, since OpenRouter limits them per account and day."""

from __future__ import annotations

from datetime import date

from rotator.engine.context import Context, log
from rotator.errors import CheckAndSetConflictError, RejectedError, ServiceError, UnauthorizedError
from rotator.ports import LedgerRecord, LedgerStore

WRITE_COUNT_DOCUMENT = "writes"
"""The document's name under the state prefix."""

MIN_WRITES_TO_SYNC = 20
"""So many changes of one process are worth a note; a few by hand are not."""

QUOTA_WARNING_FRACTION = 0.8
"""From this share of the day's changes on, people should know. Schedules wait from 0.9 on."""


def decode_write_count(record: LedgerRecord, day: date) -> int:
    """Return how many changes the document counts for a day (UTC)."""
    known = record.document or {}
    count = known.get("count") if known.get("day") == day.isoformat() else 0
    return count if isinstance(count, int) else 0


def read_todays_write_count(ledgers: LedgerStore) -> int:
    """Return how many changes were made today, as Vault's clock has it.

    Raises:
        ServiceError: the document cannot be read.
    """
    record = ledgers.read(WRITE_COUNT_DOCUMENT)
    return decode_write_count(record, record.vault_time.date())


def check_write_quota(ledgers: LedgerStore, writes_per_day: int) -> str | None:
    """Say that few changes are left today, or that nobody may know, or return None."""
    try:
        made = read_todays_write_count(ledgers)
    except (RejectedError, UnauthorizedError) as error:
        lacks = "Cannot tell how many key changes are left today (see `rotator vault-policy`)"
        return f"{lacks}: {error}"
    except ServiceError:
        return None  # then much more is amiss
    if made < QUOTA_WARNING_FRACTION * writes_per_day:
        return None
    return (
        f"{made:,} of the {writes_per_day:,} key changes that OpenRouter allows today are used. "
        "The last tenth is for new customers and what is urgent"
    )


def sync_write_count(context: Context) -> None:
    """Add this process's changes to those of the others, and learn of theirs.

    Best effort: without it, OpenRouter refuses what is too much, and urgent work may wait, too.
    """
    day, own = context.rate_limiter.unsynced_writes()
    try:
        record = context.ledgers.read(WRITE_COUNT_DOCUMENT)
        others = decode_write_count(record, day)
        if own:
            document = {"day": day.isoformat(), "count": others + own}
            context.ledgers.write(WRITE_COUNT_DOCUMENT, document, record.version)
    except CheckAndSetConflictError:  # the next time
        return
    except ServiceError as error:
        log.warning("cannot count the day's changes: %s", error)
        return
    context.rate_limiter.mark_writes_synced(day, own, others)
