"""Stores a daily record of the oldest working keys, in one document for each month.

The records are not audit events, because 0.7.0 rejects a trail with an event that it does not know.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from rotator.core.keys.age_records import (
    AgeRecord,
    build_age_record,
    decode_age_records,
    encode_age_records,
)
from rotator.core.keys.model import IssuedKey, get_limit_period_start
from rotator.core.keys.owner import KeyOwner, KeyOwners, KeyRole
from rotator.core.model.snapshot import MAX_CLOCK_SKEW
from rotator.core.spending.usage import format_period_name
from rotator.engine.context import Context, log
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.storage.documents import StoredDocument
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import AuditUnavailableError, ServiceError
from rotator.ports import LedgerStore

KEY_AGES_RETENTION = timedelta(days=731)
"""For how long the records are kept from expiring, if Vault has `delete_version_after`."""


def record_key_ages(context: Context, account: AccountListing | None) -> None:
    """Store today's record, unless there is one or the listing may lack keys. Errors are logged."""
    if account is None or not account.is_complete or context.is_stopping():
        return
    at = account.started_at

    def append(records: tuple[AgeRecord, ...], now: datetime) -> tuple[AgeRecord, ...] | None:
        # With a wrong local clock, the record would vouch for another day.
        is_skewed = abs(context.clock.now() - now) > MAX_CLOCK_SKEW
        if is_skewed or any(record.at.date() == at.date() for record in records):
            return None
        return *records, build_age_record(account.keys.values(), at, partial(_find_owner, context))

    try:
        _locate(format_period_name("monthly", at), partial(log.error, "%s")).update(context, append)
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("failed to record the ages of the account's keys, will retry: %s", error)


def read_key_ages(
    ledgers: LedgerStore, start: datetime, end: datetime, warn: Callable[[str], None]
) -> list[AgeRecord]:
    """Return the records of the months that a period touches. Raises `ServiceError` on failure."""
    return [
        record for month in list_months(start, end) for record in _locate(month, warn).read(ledgers)
    ]


def list_months(start: datetime, end: datetime) -> list[str]:
    """Return the names of the months that a period touches, the latest first."""
    months = []
    while end >= start:
        months.append(format_period_name("monthly", end))
        end = get_limit_period_start("monthly", end) - timedelta.resolution
    return months


def _find_owner(context: Context, key: IssuedKey) -> KeyOwner:
    """Return a key's owner from what the resync has indexed, without a request."""
    index = context.fleet.index
    if serving := index.other_targets_serving(key.hash, ""):
        return KeyOwner(KeyRole.SERVED, min(serving))
    tracking = index.targets_listing_key(key.hash)
    if configured := index.find_targets(tracking):
        return KeyOwner(KeyRole.OLD, configured[0].name)
    if tracking:
        return KeyOwner(KeyRole.LEFT_BEHIND, min(tracking))
    return KeyOwners({}, (), context.identity.installation).find_owner(key)


def _locate(month: str, warn: Callable[[str], None]) -> StoredDocument[tuple[AgeRecord, ...]]:
    name = spend_document_name(f"key-ages-{month}")

    def decode(document: Mapping[str, Any] | None) -> tuple[AgeRecord, ...]:
        records = () if document is None else decode_age_records(document)
        if records is None:
            warn(f"the document {name} is damaged, so its days count as a gap in the records")
        return records or ()

    return StoredDocument(name, "key-ages", decode, encode_age_records)
