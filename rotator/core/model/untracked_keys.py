"""Detection of untracked keys, which have a target's marker but are unknown to its ledger.

rotator records a nonce in a claim before it creates a key, so some ledger accounts for every key
that it creates. If this ledger does not, then the key comes either from a copy of the store that
runs in parallel, or from this store before it was restored from a backup. A copy and its original
both know the older keys, and either may still serve them. So the target's old keys are not removed
until an operator says which case applies.

The ledger and the reason code call these keys "unexplained".
"""

from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import MAX_CLOCK_SKEW, Snapshot
from rotator.core.reasons import Reason


def is_untracked(snapshot: Snapshot, key: IssuedKey) -> bool:
    """Return whether a key, valid or not, was created for this target by another copy of its state.

    Some keys with the marker are too old to be evidence of that: those from before the ledger
    existed (it may have been lost), from before an operator ran `rotator adopt --all`, or from
    before the copy began to create keys under its own installation id.

    A key also does not count if another target serves it, or if its creation time is unknown.
    """
    ledger = snapshot.ledger
    marker = snapshot.find_own_marker(key)
    if marker is None or key.created_at is None or ledger.accounts_for_key(key.hash, marker.nonce):
        return False
    # A creation that was in flight can complete a claim's timeout later, and clocks can differ.
    slack = snapshot.settings.claim_timeout + MAX_CLOCK_SKEW
    explained_until = (
        max(ledger.first_seen, snapshot.identity.adopted_until or ledger.first_seen) + slack
    )
    diverged_at = snapshot.listing.copy_diverged_at if snapshot.listing is not None else None
    if diverged_at is not None:
        explained_until = max(explained_until, diverged_at)
    return key.created_at > explained_until and not snapshot.served_by_peers.get(key.hash)


def find_untracked_keys(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the sorted hashes of the valid untracked keys in the snapshot's key listing."""
    assert snapshot.listing is not None  # callers check this
    now = snapshot.earliest_now
    return tuple(
        sorted(
            key.hash
            for key in snapshot.listing.keys.values()
            if is_untracked(snapshot, key) and find_invalid_reason(key, now) is None
        )
    )


def check_untracked_keys(snapshot: Snapshot) -> tuple[Finding, ...]:
    """Return a finding for each untracked key, or none while the target is claimed.

    Normally the keys come from the ledger. Read-only commands cannot record them there, so they
    use their own key listing.
    """
    ledger = snapshot.observed_ledger.ledger
    listing = snapshot.listing
    if ledger is None or ledger.claim is not None:
        return ()
    hashes = ledger.unexplained
    if not snapshot.may_read_values and listing is not None:
        # The listing is newer than the ledger, so a recent key may come from a daemon's rotation.
        cutoff = snapshot.now - MAX_CLOCK_SKEW
        keys = (listing.keys[key_hash] for key_hash in find_untracked_keys(snapshot))
        hashes = tuple(
            key.hash
            for key in keys
            if key.hash in ledger.unexplained or (key.created_at and key.created_at < cutoff)
        )
    instance = snapshot.identity.instance
    table = snapshot.settings.store_kind.table
    detail = (
        "If the store was moved, stop rotator on the old server. Then, or if it was restored from a "
        "backup, run `rotator adopt --all`. If it was copied, for example "
        "for staging, stop the copy, give it its own `instance`, and add "
        f'`copy_of = "{instance}"` to its {table} table. If you cannot stop the copy, rotate the '
        "target in the original, because the copy may disable a key that both have served."
    )
    return tuple(Finding(Reason.UNEXPLAINED_KEY, detail, key_hash) for key_hash in hashes)
