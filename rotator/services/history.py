"""Reads the history of targets from the audit trail and, where that has gaps, from the ledgers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice
from pathlib import Path

from rotator.config import Config
from rotator.core.ledger.codec import Undecodable, decode_ledger
from rotator.core.ledger.history import Entry, remembered
from rotator.core.ledger.model import Ledger
from rotator.engine.context import ledger_versions
from rotator.errors import ServiceError
from rotator.services.connection import Caller, impatient, in_threads, open_runtime
from rotator.services.selection import named_targets, refuse_unknown, without_key
from rotator.wiring import Services

_MAX_LEDGERS = 200
"""With more targets than this, no ledger is read, to limit the load on Vault."""

_RECENT_PERIOD = timedelta(days=90)
_MAX_RECENT_ENTRIES = 5
_MAX_RECENT_BYTES = 8 * 1024 * 1024
"""About as much of the audit trail as can be read in a tenth of a second."""


@dataclass(frozen=True, slots=True)
class HistoryRequest:
    """The targets whose history to read (all if `names` is empty), and the start of the period."""

    names: Collection[str]
    since: datetime


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """Why the audit trail does not cover the whole period, and whether the ledgers fill the gap.

    Attributes:
        audit_path: the audit file, or None if the audit trail goes to standard output.
        unreadable_files: the cause for each audit file that could not be read completely.
        trail_start: the time of the oldest audit event, or None if there is none.
        skipped_targets: the number of targets if there are too many to read their ledgers, else 0.
        filled_from_ledgers: whether the ledgers were read for the time before the audit trail.
    """

    audit_path: Path | None
    unreadable_files: Mapping[str, str]
    trail_start: datetime | None
    skipped_targets: int
    filled_from_ledgers: bool


@dataclass(frozen=True, slots=True)
class HistoryResult:
    """The history of the requested targets, and what may be missing from it.

    Attributes:
        entries: the oldest first.
        gap: what the audit trail lacks, or None if it is complete.
        vault_error: the error that stopped the reading of ledgers, or None.
        inconclusive: whether neither source was available, or nothing was found while part of the
            audit trail was unreadable.
    """

    entries: list[Entry]
    gap: HistoryGap | None
    vault_error: ServiceError | None
    inconclusive: bool


def read_history(config: Config, request: HistoryRequest, caller: Caller) -> HistoryResult:
    """Return what happened to the requested targets. Waits only briefly for Vault.

    Raises:
        InvalidRequestError: a name is neither in the audit trail nor that of a target or a customer.
    """
    with open_runtime(impatient(config), "status", caller) as runtime:
        return _collect_history(runtime, request.names, request.since)


def read_recent_entries(
    config: Config, ledgers: Mapping[str, Ledger], now: datetime
) -> dict[str, list[Entry]]:
    """Return the last few entries of each target in `ledgers`, from the end of the audit trail."""
    from rotator.adapters.audit.history import LEDGER_CHANGES, joined, tell
    from rotator.adapters.audit.reader import past

    entries: list[Entry] = []
    if config.audit.path is not None and ledgers:
        with suppress(OSError):  # log rotation may remove a file, and these entries are optional
            trail = past(config.audit.path, now - _RECENT_PERIOD)
            events = trail.outcomes(ledgers, LEDGER_CHANGES, most=_MAX_RECENT_BYTES)
            entries = joined(tell(events), ledgers)
    return {
        name: [entry for entry in entries if entry.target == name][-_MAX_RECENT_ENTRIES:]
        for name in ledgers
    }


def _collect_history(runtime: Services, names: Collection[str], since: datetime) -> HistoryResult:
    """Merge the entries of the audit trail with the older ones that the ledger versions imply."""
    from rotator.adapters.audit.history import LEDGER_CHANGES, joined, tell
    from rotator.adapters.audit.reader import past

    config = runtime.config
    trail = past(config.audit.path, since) if config.audit.path is not None else None
    audit_entries = tell(trail.outcomes(names, LEDGER_CHANGES)) if trail is not None else []
    unreadable_files = trail.unread if trail is not None else {}
    trail_start = trail.begins if trail is not None else None
    covers_period = trail_start is not None and trail_start <= since
    is_complete = covers_period or (trail is not None and trail.whole)

    audited = {entry.target for entry in audit_entries if entry.target is not None}
    _refuse_unknown(runtime, [name for name in names if name not in audited])
    configured = {target.name for target in config.targets}
    targets = set(names) or (audited if covers_period else audited | configured)
    too_many = len(targets) > _MAX_LEDGERS
    ledgers, vault_error = _ledgers(runtime, () if too_many else targets, older=not is_complete)

    older_entries = [
        entry
        for name, versions in ({} if covers_period else ledgers).items()
        for entry in remembered(name, versions)
        if since <= entry.at and (trail_start is None or entry.at < trail_start)
    ]
    latest = {name: versions[-1] for name, versions in ledgers.items() if versions}
    entries = [*sorted(older_entries, key=lambda entry: entry.at), *joined(audit_entries, latest)]

    gap = None
    if older_entries or not is_complete or unreadable_files:
        gap = HistoryGap(
            config.audit.path,
            unreadable_files,
            trail_start,
            skipped_targets=len(targets) if too_many and not covers_period else 0,
            filled_from_ledgers=not covers_period and not too_many and vault_error is None,
        )
    has_no_source = trail_start is None and vault_error is not None
    # An empty result proves nothing if part of the audit trail could not be read.
    inconclusive = has_no_source or (not entries and bool(unreadable_files))
    return HistoryResult(entries, gap, vault_error, inconclusive)


def _refuse_unknown(services: Services, names: Collection[str]) -> None:
    """Refuse names that neither the trail nor the configuration has. Of customers, Vault knows."""
    refuse_unknown(services.config, names)
    own = {each.name for each in services.config.targets}
    if not own.issuperset(names):
        _, targets = services.with_members(services.context())
        named_targets(services.config, targets, names, without_key(services))


def _ledgers(
    services: Services, targets: Iterable[str], *, older: bool
) -> tuple[dict[str, list[Ledger]], ServiceError | None]:
    """Return ledgers by target, the oldest version first, and the error that ended the reading."""
    error: ServiceError | None = None

    def read(target: str) -> list[Ledger]:
        nonlocal error
        found: list[Ledger] = []
        if error is not None:
            return found
        try:
            for record in islice(ledger_versions(services.ledgers, target), None if older else 1):
                assert record.document is not None
                with suppress(Undecodable):
                    found.append(decode_ledger(record.document, lenient=True))
        except ServiceError as failed:
            error = failed
        return found[::-1]

    names = sorted(targets)
    versions = in_threads(services.config.daemon.workers, read, names)
    return dict(zip(names, versions, strict=True)), error
