"""The ledger of a customer whose existing key is imported (`customer import --key-column`)."""

from copy import replace
from datetime import datetime

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.edits import CreateLedger, SetDeactivation
from rotator.core.ledger.model import Ledger
from rotator.core.model.actions import UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import build_empty_ledger
from rotator.core.planner.key_records import build_adopted_key
from rotator.core.planner.plan import preview_ledger_update
from rotator.core.previews.forecast import forecast_next_rotation


def has_adopted(snapshot: Snapshot, key_hash: str) -> bool:
    """Return whether a ledger of the customer has the key, even if it was replaced or deleted."""
    ledgers = filter(None, (snapshot.observed_ledger.ledger, *snapshot.sibling_ledgers))
    return any(
        key.hash == key_hash
        for ledger in ledgers
        for key in (*ledger.list_tracked_keys(), *ledger.deleted)
    )


def has_other_key(snapshot: Snapshot, key_hash: str) -> bool:
    """Return whether a customer who has not adopted a key has another value, or is getting a key."""
    ledger = snapshot.observed_ledger.ledger
    if ledger is not None and (ledger.claim or ledger.foreign or ledger.list_tracked_keys()):
        return True
    value = snapshot.secret.value
    return value is not None and value.sha256 not in (None, key_hash)


def build_import_ledger(snapshot: Snapshot, key: IssuedKey) -> Ledger:
    """Return the ledger of a customer without keys, once the secret holds the imported key.

    The schedule starts now, so that `min_age` protects a copy of the key, however old the key is.
    """
    served = replace(build_adopted_key(snapshot, key), due_from=snapshot.latest_now)
    # The key's spending is all that a new customer has spent. Without `has_complete_spending`, a
    # payment could never raise a prepaid limit. A key that rotator created may have had
    # predecessors.
    ledger = snapshot.observed_ledger.ledger or replace(
        build_empty_ledger(snapshot), has_complete_spending=not served.created_by_rotator
    )
    return replace(
        ledger,
        secret=snapshot.target.secret,
        served=served,
        delivered_key=served.hash,
        empty_version=None,
    )


def preview_adoption(snapshot: Snapshot, key: IssuedKey) -> Snapshot:
    """Return the snapshot with the ledger that the customer has after the import."""
    if has_adopted(snapshot, key.hash):
        return snapshot
    edit = CreateLedger(build_import_ledger(snapshot, key))
    return preview_ledger_update(snapshot, UpdateLedger(edit))


def forecast_first_rotation(adopted: Snapshot) -> datetime | None:
    """Return when the imported key is replaced, or None if a hold or a suspension prevents that."""
    # The ledger may still record a suspension that the import ends.
    resumed = preview_ledger_update(adopted, UpdateLedger(SetDeactivation(None)))
    return forecast_next_rotation(resumed)
