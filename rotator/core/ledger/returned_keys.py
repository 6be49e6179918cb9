"""The borrowed keys that a target has replaced, and so has left to another installation.

A key from the console has no marker, so without this entry of `Ledger.extensions`, it could later
pass for an unmanaged key, or be adopted after a put-back.
"""

from rotator.core.ledger.extensions import Extension
from rotator.core.ledger.model import Ledger

_MAX_RETURNED_KEYS = 20


def list_returned_keys(ledger: Ledger | None) -> tuple[str, ...]:
    """Return the keys' hashes, the oldest first."""
    stored = ledger.get_extension(Extension.RETURNED_KEYS) if ledger is not None else None
    return tuple(map(str, stored)) if isinstance(stored, list) else ()


def with_returned_key(ledger: Ledger, key_hash: str) -> Ledger:
    others = (other for other in list_returned_keys(ledger) if other != key_hash)
    hashes = [*others, key_hash][-_MAX_RETURNED_KEYS:]
    return ledger.with_extension(Extension.RETURNED_KEYS, hashes)
