"""Records the ledgers that count as vacated, although rotator may not write them.

That is the usual case with Vault, because the policy that is printed after a rename allows only
reading the former name's ledger. An entry applies to one version, so it lapses if a process that
still has the former name writes that ledger again.
"""

from collections.abc import Mapping
from contextlib import suppress
from copy import replace
from datetime import UTC
from typing import Any

from rotator.core.model.snapshot import ObservedLedger
from rotator.core.rules.renames import VacateLedger
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.target import parse_customer_ref
from rotator.engine.context import Context
from rotator.engine.storage.documents import StoredDocument
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import RejectedError

_DOCUMENT: StoredDocument[Mapping[str, Any]] = StoredDocument(
    spend_document_name("renamed"), "renamed", lambda document: document or {}, dict
)


def record_vacated(context: Context, name: str, version: int, edit: VacateLedger) -> None:
    """Record the edit that a version of a ledger could not be given.

    Raises:
        ServiceError, AuditUnavailableError: the record could not be written.
    """
    entry = {"version": version, "inherited_at": edit.inherited_at.isoformat()}
    _DOCUMENT.update(context, lambda stored, _now: {**stored, name: entry})


def apply_vacated(context: Context, name: str, observed: ObservedLedger) -> ObservedLedger:
    """Return a ledger as vacated if that is on record, or else unchanged.

    The record also applies after the target has returned to this name, or has been removed. It is
    read once per configuration, and again for a name whose secret is configured under another name,
    because that ledger can be vacated at any time.

    Raises:
        ServiceError: the record could not be read.
    """
    ledger = observed.ledger
    index = context.fleet.index
    if ledger is None or ledger.served is None or parse_customer_ref(name) is not None:
        return observed
    is_renamed = not index.find_target(name) and bool(index.find_target_by_secret(ledger.secret))
    with suppress(KeyError, TypeError, ValueError):
        entry = _read_entries(context, refresh=is_renamed)[name]
        edit = VacateLedger(parse_timestamp(entry["inherited_at"]).astimezone(UTC))
        # Version numbers restart if a ledger is deleted and created again.
        if entry["version"] == observed.version and ledger.first_seen < edit.inherited_at:
            # Without a deletion time, the planner does not try to keep the ledger from expiring.
            return replace(observed, ledger=edit.apply(ledger), deletion_time=None)
    return observed


def _read_entries(context: Context, *, refresh: bool) -> Mapping[str, Any]:
    """Return the entries by name. There are none if the Vault policy does not cover the record."""
    cache = context.fleet.vacated_ledgers
    with cache.single_flight():
        if (entries := cache.get()) is None or refresh:
            try:
                entries = _DOCUMENT.read(context.ledgers)
            except RejectedError:
                entries = {}
            cache.store(entries)
        return entries
