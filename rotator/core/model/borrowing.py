"""The one rule for whether this installation may change a key.

rotator never changes a borrowed key, except for a leak, and for a key without a marker that an
operator names in a `keys` command.
"""

from collections.abc import Iterable

from rotator.core.formatting import format_names, short_hash
from rotator.core.keys.marker import GONE_INSTALLATION_ADVICE, parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import Ledger, ServedKey, TrackedKey
from rotator.core.ledger.returned_keys import list_returned_keys
from rotator.core.model.snapshot import ProcessIdentity


def may_change_limit(entry: TrackedKey, *, has_other_users: bool) -> bool:
    """Return whether a key is its target's alone. A new limit could otherwise stop another user."""
    return not (has_other_users or (isinstance(entry, ServedKey) and entry.borrowed))


def is_borrowed(identity: ProcessIdentity, ledger: Ledger | None, key: IssuedKey) -> bool:
    """Return whether a key belongs to another installation. `ledger` is that of the key's target."""
    if ledger is not None and ledger.tracks_key(key.hash):
        served = ledger.served
        return served is not None and served.hash == key.hash and served.borrowed
    if (marker := parse_marker(key.name)) is not None:
        return marker.installation != identity.installation  # An instance can be renamed.
    if key.hash in list_returned_keys(ledger):
        return True
    copied_at = identity.copied_at
    is_newer = copied_at is not None and key.created_at is not None and key.created_at > copied_at
    return identity.is_copy and not is_newer


def describe_borrowed_keys(hashes: Iterable[str]) -> str:
    """Say that rotator does not disable these keys, or return "" if there are none."""
    keys = [short_hash(key_hash) for key_hash in hashes]
    state = (
        "belongs to another installation, and stays"
        if len(keys) == 1
        else "belong to another installation, and stay"
    )
    if not keys:
        return ""
    return f"{format_names(keys)} {state} enabled until revoked there. {GONE_INSTALLATION_ADVICE}."
