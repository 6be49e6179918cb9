"""Stores a daily reading of the account's used credits, from which their end is forecast."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.spending.activity import build_activity_report
from rotator.core.spending.credit import CreditReading, add_reading, backfill_readings
from rotator.engine.context import Context, log
from rotator.engine.storage.documents import StoredDocument
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import AuditUnavailableError, ServiceError


def _decode(document: Mapping[str, Any] | None) -> Sequence[CreditReading]:
    """Parse the readings. A missing or damaged document has none."""
    try:
        grants = dict((document or {}).get("grant_used", ()))
        return [
            CreditReading(parse_timestamp(at), float(used), float(grants.get(at, 0.0)))
            for at, used in (document or {})["used"]
        ]
    except ValueError, TypeError, KeyError:
        return []


def _encode(readings: Sequence[CreditReading]) -> dict[str, Any]:
    document = {"used": [[at.isoformat(), used] for at, used, _ in readings]}
    grants = [[at.isoformat(), grant_used] for at, _, grant_used in readings if grant_used]
    return document | {"grant_used": grants} if grants else document


_DOCUMENT = StoredDocument(spend_document_name("credit"), "spending", _decode, _encode)


def read_credit_readings(context: Context) -> Sequence[CreditReading]:
    """Return the stored readings, or none if they cannot be read."""
    with suppress(ServiceError):
        return _DOCUMENT.read(context.ledgers)
    return ()


def record_credit_reading(context: Context, current: CreditReading) -> Sequence[CreditReading]:
    """Add a reading if one is due, and return all. If the store fails, they are kept in memory."""
    cache = context.fleet.usage

    def add(stored: Sequence[CreditReading], _: datetime) -> Sequence[CreditReading] | None:
        known = stored or cache.credit_readings or _fetch_earlier_readings(context, current)
        cache.credit_readings = add_reading(known, current)
        return None if cache.credit_readings == stored else cache.credit_readings

    try:
        _DOCUMENT.update(context, add)
    except (ServiceError, AuditUnavailableError) as error:
        log.info("failed to record the account's used credits, will retry: %s", error)
        add((), current.at)
    return cache.credit_readings


def _fetch_earlier_readings(context: Context, current: CreditReading) -> list[CreditReading]:
    try:
        report = build_activity_report(context.issuer.activity(), current.at)
    except ServiceError as error:
        log.info("failed to read the activity, so the forecast starts without it: %s", error)
        return []
    return backfill_readings(current, [day.credits for day in report.sum_by_day().values()])
