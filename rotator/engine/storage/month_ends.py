"""Stores and reads the customers' plans and states at the end of each month.

The first write of a roster in a month takes along what the replaced version had. The spending report
cannot record that, because it is stored after the changes for the new month have been applied.

That record is *pending* until a resync has moved it from the roster into a document of its own. No
failure or crash can therefore lose it, and no change to a customer waits for that document.
"""

from collections.abc import Container, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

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

PENDING_FIELD = "month_ends"
"""The field of a stored roster that has the pending records, by month."""


def name_month_end(month: str, roster_name: str) -> str:
    """Return the end of a record's name, given a month such as ``2026-11`` and a roster's document."""
    return f"{month}-{digest_target_name(roster_name)}"


def _name_document(month: str, roster_name: str) -> str:
    return f"spend/customers-{name_month_end(month, roster_name)}"


def is_from_earlier_month(record: LedgerRecord, now: datetime) -> bool:
    month_start = get_limit_period_start("monthly", now)
    return record.created_time is not None and record.created_time < month_start


def get_pending_month_ends(record: LedgerRecord) -> Mapping[str, Any]:
    pending = (record.document or {}).get(PENDING_FIELD)
    return pending if isinstance(pending, Mapping) else {}


def collect_month_ends(
    record: LedgerRecord, listed: Container[str], now: datetime
) -> Mapping[str, Any]:
    """Return the records, by month, that would be lost if this roster were replaced at `now`."""
    pending = get_pending_month_ends(record)
    if not is_from_earlier_month(record, now):
        return pending
    at = get_limit_period_start("monthly", now) - timedelta.resolution
    return {**pending, f"{at:%Y-%m}": encode_subscriptions(_list_stored(record, listed, at))}


def store_month_ends(context: Context, roster_name: str, records: Mapping[str, Any]) -> bool:
    """Give each record its own document, and return whether all have one. A failure is logged."""
    try:
        for month, document in records.items():
            write_document(context, _name_document(month, roster_name), document, 0, "spending")
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("failed to record the customers' plans at the end of the month: %s", error)
        return False
    return True


def read_subscriptions(
    ledgers: LedgerStore, roster_name: str, listed: Container[str], at: datetime
) -> Subscriptions | None:
    """Return a list's subscriptions at a month's last moment or now, or None if they are lost."""
    with suppress(KeyError, TypeError, ValueError):  # The amounts need none of this.
        # The roster comes first, because a record leaves it only after it has its own document.
        record = ledgers.read(roster_name)
        month = f"{at:%Y-%m}"
        document = ledgers.read(_name_document(month, roster_name)).document
        if document := document or get_pending_month_ends(record).get(month):
            return decode_subscriptions(document)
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
