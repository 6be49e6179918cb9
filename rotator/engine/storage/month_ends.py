"""Stores and reads the customers' plans and states at the end of each month.

The first write of a roster in a month records what the replaced version had. The spending report
cannot record that, because it is stored after the changes for the new month have been applied.
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from datetime import datetime, timedelta

from rotator.core.customers.month_ends import (
    Subscriptions,
    decode_subscriptions,
    encode_subscriptions,
    list_subscriptions,
)
from rotator.core.customers.roster import decode_roster
from rotator.core.keys.model import get_limit_period_end, get_limit_period_start
from rotator.engine.context import Context, log
from rotator.engine.storage.documents import write_document
from rotator.engine.storage.max_age_records import digest_target_name
from rotator.errors import AuditUnavailableError, ServiceError
from rotator.ports import LedgerRecord, LedgerStore


def name_month_end(month: str, roster_name: str) -> str:
    """Return the end of a record's name, given a month such as ``2026-11`` and a roster's document."""
    return f"{month}-{digest_target_name(roster_name)}"


def _name_document(at: datetime, roster_name: str) -> str:
    return f"spend/customers-{name_month_end(f'{at:%Y-%m}', roster_name)}"


def is_from_earlier_month(record: LedgerRecord, now: datetime) -> bool:
    month_start = get_limit_period_start("monthly", now)
    return record.created_time is not None and record.created_time < month_start


def record_month_end(
    context: Context, roster_name: str, record: LedgerRecord, listed: Container[str], now: datetime
) -> None:
    """Record a roster as that of the end of the month before `now`. A failure is only logged."""
    at = get_limit_period_start("monthly", now) - timedelta.resolution
    document = encode_subscriptions(_list_stored(record, listed, at))
    try:
        write_document(context, _name_document(at, roster_name), document, 0, "spending")
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("failed to record the customers' plans at the end of the month: %s", error)


def read_subscriptions(
    ledgers: LedgerStore, roster_name: str, listed: Container[str], at: datetime
) -> Subscriptions | None:
    """Return a list's subscriptions at a month's last moment or now, or None if they are lost."""
    with suppress(KeyError, TypeError, ValueError):  # The amounts need none of this.
        if (document := ledgers.read(_name_document(at, roster_name)).document) is not None:
            return decode_subscriptions(document)
        record = ledgers.read(roster_name)
        if not record.version:
            return {}
        # Without a record, the roster must be among the few versions that a store keeps.
        end = get_limit_period_end("monthly", at) or at
        while record.document is not None and record.created_time is not None:
            if record.created_time < end:
                return _list_stored(record, listed, at)
            if record.version == 1:  # The list is newer, or else its store was moved.
                customers = decode_roster(record.document).customers.values()
                return {} if all(customer.since > at for customer in customers) else None
            record = ledgers.read(roster_name, record.version - 1)
    return None


def _list_stored(record: LedgerRecord, listed: Container[str], at: datetime) -> Subscriptions:
    roster = decode_roster(record.document or {})
    return list_subscriptions(roster, record.created_time or at, listed, at)
