"""Stores the recent daily spending of targets and unmanaged keys, to detect anomalies."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date
from typing import Any

from rotator.core.spending.anomalies import HISTORY_DAYS, Anomaly, SpendHistory
from rotator.engine.context import Context, log
from rotator.engine.storage.chunking import read_chunked_document, write_chunked_document
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import AuditUnavailableError, ServiceError, TransientError

Histories = Mapping[str, SpendHistory]

_DOCUMENT = spend_document_name("days")


def update_histories(
    context: Context, advance: Callable[[Histories], Histories], *, may_write: bool
) -> tuple[Histories, Histories]:
    """Return the histories before and after `advance`. The store is used only if they change.

    If the store rejects the document, the histories are kept in memory.
    """
    cache = context.fleet.usage
    before = cache.histories
    if advance(before) == before:
        return before, before
    record = None
    try:
        record = read_chunked_document(context.ledgers, _DOCUMENT)
    except ServiceError as error:
        log.info("failed to read the daily spending, will retry: %s", error)
        # A history that starts again could report a known anomaly as a new one.
        if isinstance(error, TransientError):
            return before, before
    stored = _decode(record.document if record else None)
    before = {**stored, **before} | {
        name: old for name, old in stored.items() if old.day >= before.get(name, old).day
    }
    cache.histories = after = advance(before)
    if may_write and record is not None and after != stored:
        try:
            # After a conflict, another process has stored the same days.
            write_chunked_document(context, _DOCUMENT, _encode(after), record.version, "spending")
        except (ServiceError, AuditUnavailableError) as error:
            log.warning("failed to save the daily spending, will retry: %s", error)
    return before, after


def _encode(histories: Histories) -> dict[str, Any]:
    entries = {}
    for name, history in histories.items():
        anomaly = [str(history.anomaly.since), history.anomaly.usual] if history.anomaly else None
        entries[name] = [str(history.day), history.total, list(history.amounts), anomaly]
    return {"keys": entries}


def _decode(document: Mapping[str, Any] | None) -> Histories:
    """Parse the histories. Those that are missing or damaged start again."""
    histories = {}
    with suppress(ValueError, TypeError, LookupError, AttributeError):
        for name, (day, total, amounts, found) in (document or {})["keys"].items():
            anomaly = Anomaly(date.fromisoformat(found[0]), float(found[1])) if found else None
            days = tuple(float(amounts[index]) for index in range(HISTORY_DAYS))
            histories[name] = SpendHistory(date.fromisoformat(day), float(total), days, anomaly)
    return histories
