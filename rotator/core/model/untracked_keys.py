"""Keys that have our mark although this state never made them.

Each create is claimed with its nonce first, so every key that rotator makes is in a ledger. If one
is not, another ledger has it: in a copy of this Vault, which works on beside us, or in the Vault
that was restored from a backup since. Both a copy and its original know the older keys, and may
still serve them. So nothing of the target is removed until a person says which it is.
"""

from __future__ import annotations

from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import MAX_CLOCK_SKEW, Snapshot
from rotator.core.reasons import Reason


def is_untracked(snapshot: Snapshot, key: IssuedKey) -> bool:
    """Tell whether another state made a key of the target, whether or not it works.

    A key that is older than the ledger proves nothing: the ledger may have been lost. Nor does one
    that is older than a person's answer, or than the first key that the copy made in its own name.
    """
    ledger, marker = snapshot.ledger, snapshot.find_own_marker(key)
    if marker is None or key.created_at is None or ledger.accounts_for_key(key.hash, marker.nonce):
        return False
    slack = snapshot.settings.claim_timeout + MAX_CLOCK_SKEW
    ours_until = (
        max(ledger.first_seen, snapshot.identity.adopted_until or ledger.first_seen) + slack
    )
    left_at = snapshot.listing.copy_diverged_at if snapshot.listing is not None else None
    if left_at is not None:
        ours_until = max(ours_until, left_at)
    return key.created_at > ours_until and not snapshot.served_by_peers.get(key.hash)


def find_untracked_keys(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the working keys of the target that another state made, as a listing shows them."""
    assert snapshot.listing is not None  # the caller has looked
    now = snapshot.earliest_now
    return tuple(
        sorted(
            key.hash
            for key in snapshot.listing.keys.values()
            if is_untracked(snapshot, key) and find_invalid_reason(key, now) is None
        )
    )


def check_untracked_keys(snapshot: Snapshot) -> tuple[Finding, ...]:
    """Return what a person should see of such keys.

    `status` and `plan` write nothing down, so they go by their listing. It is younger than the
    ledger that they read: a key of the last minutes may be one that a daemon has just made.
    """
    ledger, listing = snapshot.observed_ledger.ledger, snapshot.listing
    if ledger is None or ledger.claim is not None:
        return ()
    keys = ledger.unexplained
    if not snapshot.may_read_values and listing is not None:
        before = snapshot.now - MAX_CLOCK_SKEW
        found = (listing.keys[each] for each in find_untracked_keys(snapshot))
        keys = tuple(each.hash for each in found if each.created_at and each.created_at < before)
    name = snapshot.identity.instance
    detail = (
        "If it was restored, type `rotator adopt --all`. If there is a copy of it, for staging "
        "for instance, change the copy's configuration: give it an `instance` of its own, and add "
        f'`copy_of = "{name}"` to the table [vault].'
    )
    return tuple(Finding(Reason.UNEXPLAINED_KEY, detail, key) for key in keys)
