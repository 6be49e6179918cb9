"""Decides whether the update of a file is routine, and may therefore be withheld."""

from datetime import timedelta

from rotator.core.model.snapshot import Snapshot
from rotator.core.rules.delivery_retries import is_delivery_urgent
from rotator.core.rules.known_files import is_known_invalid

_EXPIRY_MARGIN = timedelta(days=2)
"""Leaves even a daily schedule a run before the key expires."""


def is_routine_replacement(snapshot: Snapshot, old_hash: str) -> bool:
    """Return whether an application can keep an old key for now, without a leak or an outage."""
    old = snapshot.ledger.find_retiring_key(old_hash)
    if old is None or is_known_invalid(snapshot, old) or is_delivery_urgent(snapshot):
        return False
    # The key may have got its expiry after the ledger recorded it.
    expires_at = (snapshot.find_key(old_hash) or old).expires_at
    return expires_at is None or expires_at - snapshot.latest_now > _EXPIRY_MARGIN
