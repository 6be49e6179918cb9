"""How many changes all processes made today, since OpenRouter limits them per account and day."""

from __future__ import annotations

from datetime import date

from rotator.engine.context import Context, log
from rotator.errors import CheckAndSetConflict, Refused, ServiceError, Unauthorised
from rotator.ports import LedgerRecord, LedgerStore

DOCUMENT = "writes"
"""The document's name under the state prefix."""

MANY = 20
"""So many changes of one process are worth a note; a few by hand are not."""

MUCH = 0.8
"""From this share of the day's changes on, people should know. Schedules wait from 0.9 on."""


def changes_of(record: LedgerRecord, day: date) -> int:
    """Return how many changes the document counts for a day (UTC)."""
    known = record.document or {}
    count = known.get("count") if known.get("day") == day.isoformat() else 0
    return count if isinstance(count, int) else 0


def changes_today(ledgers: LedgerStore) -> int:
    """Return how many changes were made today, as Vault's clock has it.

    Raises:
        ServiceError: the document cannot be read.
    """
    record = ledgers.read(DOCUMENT)
    return changes_of(record, record.vault_time.date())


def warning(ledgers: LedgerStore, most: int) -> str | None:
    """Say that few changes are left today, or that nobody may know, or return None."""
    try:
        made = changes_today(ledgers)
    except (Refused, Unauthorised) as error:
        lacks = "Cannot tell how many key changes are left today (see `rotator vault-policy`)"
        return f"{lacks}: {error}"
    except ServiceError:
        return None  # then much more is amiss
    if made < MUCH * most:
        return None
    return (
        f"{made:,} of the {most:,} key changes that OpenRouter allows today are used. "
        "The last tenth is for new customers and what is urgent"
    )


def share_writes(context: Context) -> None:
    """Add this process's changes to those of the others, and learn of theirs.

    Best effort: without it, OpenRouter refuses what is too much, and urgent work may wait, too.
    """
    day, own = context.gate.unshared()
    try:
        record = context.ledgers.read(DOCUMENT)
        others = changes_of(record, day)
        if own:
            document = {"day": day.isoformat(), "count": others + own}
            context.ledgers.write(DOCUMENT, document, record.version)
    except CheckAndSetConflict:  # the next time
        return
    except ServiceError as error:
        log.warning("cannot count the day's changes: %s", error)
        return
    context.gate.share(day, own, others)
