"""Reads and decodes a target's ledger. An unusable ledger is a result, not an exception."""

from collections.abc import Iterator
from contextlib import suppress
from copy import replace
from fnmatch import fnmatchcase

from rotator.core.ledger.codec import LedgerDecodeError, decode_ledger
from rotator.core.ledger.model import Ledger
from rotator.core.model.snapshot import ObservedLedger
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.context import ledger_document_name, walk_documents
from rotator.errors import RejectedError, ServiceError
from rotator.ports import LedgerRecord, LedgerStore


def read_ledger(ledgers: LedgerStore, target: str) -> Ledger | None:
    """Return a target's ledger, or None if it is missing or unusable. Raises `ServiceError`."""
    return observe_ledger(ledgers, target).ledger


def observe_ledger(ledgers: LedgerStore, target: str) -> ObservedLedger:
    """Return a target's ledger, or the reason why it is unusable. Raises `ServiceError`."""
    return parse_ledger_record(ledgers.read(ledger_document_name(target)))


def is_awaiting_policy(ledgers: LedgerStore, target: Target, error: Exception) -> bool:
    """Return whether `error` denies the secret of an application that was never readable.

    That is expected between `rotator add` and the update of the Vault policy. Every target that
    was once readable has a ledger.
    """
    is_denial = isinstance(error, RejectedError) and error.is_store_error and error.status == 403
    with suppress(ServiceError):
        if is_denial and not target.is_customer:
            return ledgers.read(ledger_document_name(target.name)).version == 0
    return False


def walk_ledger_names(ledgers: LedgerStore) -> Iterator[str]:
    """Yield the name of each target that has a ledger, including customers and removed targets."""
    folder = ledger_document_name("")
    return (name.removeprefix(folder) for name in walk_documents(ledgers, [folder]))


def match_ledger_names(ledgers: LedgerStore, pattern: str) -> list[str]:
    """Return the target names that a glob pattern matches, without customers.

    A pattern without wildcards takes no request, so its target may have no ledger.
    """
    is_glob = any(character in pattern for character in "*?[")
    names = ledgers.names(ledger_document_name("")) if is_glob else (pattern,)
    return [name for name in names if "/" not in name and fnmatchcase(name, pattern)]


def parse_ledger_record(record: LedgerRecord, *, lenient: bool = False) -> ObservedLedger:
    """Return an `ObservedLedger` with the decoded ledger, or with the reason in `error`.

    For a missing or deleted document, both `ledger` and `error` are None.

    Args:
        lenient: whether to use the understood part of a ledger that a newer rotator wrote. If its
            claim is not understood, the error is `CLAIMED`, so that the caller waits for that
            action to end.
    """
    deletion_time = record.deletion_time
    document = record.document
    observed = ObservedLedger(
        record.version, record.created_time, None, deletion_time=deletion_time
    )
    if document is None:
        return observed
    try:
        return replace(observed, ledger=decode_ledger(document))
    except LedgerDecodeError as error:
        reason = Reason.LEDGER_NEWER if error.is_newer_format else Reason.LEDGER_UNREADABLE
        observed = replace(observed, error=reason, error_detail=str(error))
    if reason is Reason.LEDGER_UNREADABLE or not lenient:
        return observed
    try:
        ledger = decode_ledger(document, lenient=True)
    except LedgerDecodeError as error:
        reason = Reason.CLAIMED if error.is_newer_format else Reason.LEDGER_NEWER
        return replace(observed, error=reason, error_detail=str(error))
    return replace(observed, ledger=ledger, error=None, error_detail="", raw_document=document)
