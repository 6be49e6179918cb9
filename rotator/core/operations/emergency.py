"""Queries for an emergency rotation that allow for a ledger that lags behind the secret.

The ledger lags if a rotation crashed after publishing its key but before recording it, and after an
out-of-band write to the secret.
"""

from rotator.core.ledger.model import Ledger, RemovalMode
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import has_secret_drifted
from rotator.core.reasons import EMERGENCY_REASONS


def is_ledger_stale(snapshot: Snapshot) -> bool:
    """Return whether the secret may hold a different key than the ledger records as served."""
    served = snapshot.ledger.served
    value = snapshot.secret.value
    if served is not None and value is not None:
        return value.sha256 != served.value_sha256
    return has_secret_drifted(snapshot)


def find_replaced_key(ledger: Ledger, recorded: str | None) -> str | None:
    """Return the hash of the key that was served until the ledger's served key was published.

    Args:
        recorded: the key that the ledger recorded as served when the emergency began. It is the
            result unless the ledger was stale then, and has since recorded another predecessor.
    """
    published_at = ledger.served.published_at if ledger.served is not None else None
    # A predecessor's grace period starts exactly when its successor is published.
    replaced = [key.hash for key in ledger.retiring if key.since == published_at]
    return replaced[0] if replaced and recorded not in replaced else recorded


def has_unrecorded_replacement(snapshot: Snapshot) -> bool:
    """Return whether this process published an emergency replacement but could not record it."""
    claim = snapshot.claim
    value = snapshot.secret.value
    if claim is None or value is None or value.sha256 is None:
        return False
    is_own = claim.holder == snapshot.identity.holder and claim.reason in EMERGENCY_REASONS
    is_newer = snapshot.secret.version > claim.base_version
    return is_own and is_newer and not snapshot.ledger.tracks_key(value.sha256)


def find_exposed_keys(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the hashes of the target's keys that may have leaked and may still be enabled.

    The key in the secret comes first, unless it is this process's replacement or a known foreign
    value. Keys that were left behind at a former path are excluded.
    """
    ledger = snapshot.observed_ledger.ledger
    value = snapshot.secret.value
    hashes = [value.sha256] if value is not None and value.sha256 is not None else []
    if has_unrecorded_replacement(snapshot):
        hashes = []
    if ledger is None:
        return tuple(hashes)
    if ledger.foreign is not None and not has_secret_drifted(snapshot):
        hashes = []
    if ledger.served is not None:
        hashes.append(ledger.served.hash)
    hashes += [
        key.hash
        for key in ledger.retiring
        if key.removal is not RemovalMode.NEVER and (key.disabled_at is None or key.enabled_by_hand)
    ]
    return tuple(dict.fromkeys(hashes))
