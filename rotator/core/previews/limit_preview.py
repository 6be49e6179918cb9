"""What a configured limit will mean for a key, before the key is adopted or the limit is written."""

from collections.abc import Mapping
from copy import replace
from datetime import datetime, timedelta

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.edits import RecordSecretDrift
from rotator.core.ledger.model import Ledger
from rotator.core.model.snapshot import (
    ClaimIds,
    KeyLookupResult,
    ObservedLedger,
    ObservedSecret,
    PlannerSettings,
    ProcessIdentity,
    Snapshot,
)
from rotator.core.planner.drift import build_empty_ledger
from rotator.core.planner.key_records import build_adopted_key
from rotator.core.reasons import Reason
from rotator.core.spending.usage import UsageSnapshot, find_last_spending
from rotator.core.target import Target


def build_preview_snapshot(
    target: Target,
    ledger: Ledger | None,
    identity: ProcessIdentity,
    now: datetime,
    adopt_over: timedelta | None,
) -> Snapshot:
    """Return a snapshot for a target that cannot be observed, because its settings are new."""
    # In a copy, the stored ledger may still be the original's.
    if ledger is not None and identity.copied_from and ledger.installation != identity.installation:
        ledger = ledger.fork_for_copy(identity.installation)
    return Snapshot(
        target=target,
        identity=identity,
        settings=PlannerSettings(timedelta(), adopt_over, 0),
        claim_ids=ClaimIds("", ""),
        now=now,
        store_now=now,
        observed_ledger=ObservedLedger(0, None, ledger),
        secret=ObservedSecret(0, None, live=True),
    )


def preview_served_key(
    snapshot: Snapshot, key: IssuedKey, keys: Mapping[str, IssuedKey], usage: UsageSnapshot | None
) -> Snapshot:
    """Return a snapshot in which the target serves the key. Only the rules for limits may use it.

    Args:
        keys: the account's keys by hash.
        usage: the stored readings, which have the spending of keys that are gone.
    """
    ledger = snapshot.observed_ledger.ledger or build_empty_ledger(snapshot)
    if ledger.served is None or ledger.served.hash != key.hash:
        served = build_adopted_key(snapshot, key)
        ledger = RecordSecretDrift(served, None, Reason.SUPERSEDED, snapshot.now).apply(ledger)
    lookups = {
        entry.hash: KeyLookupResult(keys.get(entry.hash)) for entry in ledger.list_tracked_keys()
    }
    return replace(
        snapshot,
        observed_ledger=ObservedLedger(0, None, ledger),
        lookups=lookups,
        last_spending=find_last_spending(ledger, usage),
    )
