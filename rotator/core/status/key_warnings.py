"""Warns of the ledger changes after which a key outlives, or fails, an operator's expectation."""

from collections.abc import Iterator

from rotator.core.formatting import short_hash
from rotator.core.keys.marker import GONE_INSTALLATION_ADVICE
from rotator.core.ledger.model import Ledger
from rotator.core.model.borrowing import describe_borrowed_keys
from rotator.core.model.snapshot import Snapshot


def list_key_warnings(snapshot: Snapshot, after: Ledger) -> Iterator[str]:
    """Yield a sentence if one action has borrowed a key, replaced such a key, or followed a copy."""
    before = snapshot.observed_ledger.ledger
    old = snapshot.served
    new = after.served
    if old and old.borrowed and not snapshot.find_served_key_problem(snapshot.earliest_now):
        if after.find_retiring_key(old.hash):
            yield f"the leaked key {short_hash(old.hash)} belongs to another installation: replace it there too."
        elif not after.tracks_key(old.hash):
            yield f"the former key {describe_borrowed_keys([old.hash])}"
    if new is None:
        return
    key = short_hash(new.hash)
    if before is None or old is None or old.hash != new.hash:
        if new.borrowed:
            yield f"the key {key} is borrowed from another installation, so it keeps its own limit. {GONE_INSTALLATION_ADVICE}."
    # After a move of its mount, a secret has the same version, and no former location is left.
    elif (
        before.secret != after.secret
        and not new.borrowed
        and (
            old.secret_created_time != new.secret_created_time
            or before.secret.field != after.secret.field
        )
    ):
        yield (
            f"the key {key} was copied from {before.secret}, where it will stop working after the "
            f"next rotation: make every application read {after.secret}."
        )
