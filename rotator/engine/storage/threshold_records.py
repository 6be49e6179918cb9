"""Stores what each `threshold` hook has accepted, and whether the hook is reserved or failing."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, get_type_hints

from rotator.core.spending.threshold_events import ThresholdRecord
from rotator.core.target import ThresholdHook
from rotator.engine.context import Context
from rotator.engine.storage.chunking import read_chunked_document, write_chunked_document
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.structs import Frozen

_DOCUMENT = spend_document_name("thresholds")
_HOOK_RETENTION_SECONDS = 31 * 86400
_ENTRY_LENGTH = 5
_SECOND_ENTRY = "+"
"""Precedes the key of the entry that has a record's `cuts` and `base`, as its third and fourth field.

0.22.0 drops a longer entry, but keeps this one as the record of an unknown hook.
"""


class HookState(NamedTuple):
    """A hook that is running or failing. Times are Unix times by the store's clock.

    Attributes:
        reserved_until: no process starts a batch of events before this time.
        error: why an event of the latest batch failed, or "".
    """

    reserved_until: int = 0
    error: str = ""
    first_failed_at: int = 0
    last_failed_at: int = 0


class StoredThresholds(Frozen):
    """One version of the document, by hook id and then by target, and the store's time of the read."""

    hooks: Mapping[str, HookState]
    records: Mapping[str, Mapping[str, ThresholdRecord]]
    version: int
    now: int

    def select(self, hook: ThresholdHook) -> Mapping[str, ThresholdRecord]:
        return self.records.get(hook.info.id, {})


def read_hook_states(context: Context) -> Mapping[str, HookState]:
    """Return the states by hook id, with one request however many parts the document has."""
    return _decode((context.ledgers.read(_DOCUMENT).document or {}).get("hooks"), HookState)


def read_thresholds(context: Context) -> StoredThresholds:
    """Read the whole document. Raises `ServiceError` if a read fails."""
    stored = read_chunked_document(context.ledgers, _DOCUMENT)
    document = stored.document or {}
    records: dict[str, dict[str, ThresholdRecord]] = {}
    entries = _decode(document.get("targets"), ThresholdRecord)
    for key, record in entries.items():
        if key.startswith(_SECOND_ENTRY):
            continue
        if (second := entries.get(_SECOND_ENTRY + key)) and second.until == record.until:
            record = record._replace(cuts=second.percent, base=second.limit)  # noqa: PLW2901
        hook, _, target = key.partition(" ")
        records.setdefault(hook, {})[target] = record
    states = _decode(document.get("hooks"), HookState)
    return StoredThresholds(states, records, stored.version, int(stored.store_time.timestamp()))


def write_thresholds(
    context: Context,
    stored: StoredThresholds,
    hook: str,
    state: HookState,
    changes: Mapping[str, ThresholdRecord],
) -> bool:
    """Store a hook's state and changed records, drop what has expired, or return False on conflict."""
    records = {**stored.records, hook: {**stored.records.get(hook, {}), **changes}}
    document = {
        "hooks": {
            hook_id: list(entry)
            for hook_id, entry in {**stored.hooks, hook: state}.items()
            # That drops an empty state, and eventually the state of a removed hook.
            if entry.reserved_until + _HOOK_RETENTION_SECONDS > stored.now
        },
        "targets": {
            key: entry
            for hook_id, by_target in records.items()
            for target, record in by_target.items()
            if record.expires > stored.now
            for key, entry in _encode(f"{hook_id} {target}", record)
        },
    }
    return write_chunked_document(context, _DOCUMENT, document, stored.version, "spending")


def _encode(key: str, record: ThresholdRecord) -> Iterator[tuple[str, list[float]]]:
    yield key, list(record[:_ENTRY_LENGTH])
    if record.base or record.cuts:
        yield _SECOND_ENTRY + key, [record.until, record.expires, record.cuts, record.base, 0]


def _decode[T: (HookState, ThresholdRecord)](entries: Any, kind: type[T]) -> dict[str, T]:
    """Parse a field's entries. A damaged entry counts as missing, which only repeats an event."""
    types = list(get_type_hints(kind).values())[:_ENTRY_LENGTH]
    decoded = {}
    for key, entry in entries.items() if isinstance(entries, Mapping) else ():
        with suppress(TypeError, ValueError, OverflowError):
            decoded[key] = kind(*(to(value) for to, value in zip(types, entry, strict=True)))
    return decoded
