"""What an emergency may conclude from a ledger, which can lag behind the secret.

The ledger lags if a rotation crashed between its publish and its record, and after an out-of-band
write to the secret.
"""

from __future__ import annotations

from rotator.core.ledger.model import Ledger, Removal
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import has_moved
from rotator.core.reasons import EMERGENCIES


def ledger_is_stale(snapshot: Snapshot) -> bool:
    """Return whether Vault may serve another key than the one that the ledger records."""
    served, value = snapshot.ledger.served, snapshot.secret.value
    if served is not None and value is not None:
        return value.sha256 != served.value_sha256
    return has_moved(snapshot)


def replaced_key(ledger: Ledger, recorded: str | None) -> str | None:
    """Return the hash of the key that Vault served until the ledger's served key was published.

    Args:
        recorded: the key that the ledger recorded as served when the emergency began.
    """
    published_at = ledger.served.published_at if ledger.served is not None else None
    replaced = [key.hash for key in ledger.retiring if key.since == published_at]
    return replaced[0] if replaced and recorded not in replaced else recorded


def serves_own_replacement(snapshot: Snapshot) -> bool:
    """Return whether this process published a replacement in an emergency, but could not record it."""
    claim, value = snapshot.claim, snapshot.secret.value
    if claim is None or value is None or value.sha256 is None:
        return False
    is_own = claim.holder == snapshot.identity.holder and claim.reason in EMERGENCIES
    is_newer = snapshot.secret.version > claim.base_version
    return is_own and is_newer and not snapshot.ledger.knows(value.sha256)


def keys_not_disabled(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the hashes of the target's keys that may have leaked and are not disabled, the served key first."""
    ledger, value = snapshot.stored.ledger, snapshot.secret.value
    hashes = [value.sha256] if value is not None and value.sha256 is not None else []
    if serves_own_replacement(snapshot):
        hashes = []
    if ledger is None:
        return tuple(hashes)
    if ledger.foreign is not None and not has_moved(snapshot):
        hashes = []
    if ledger.served is not None:
        hashes.append(ledger.served.hash)
    hashes += [
        key.hash
        for key in ledger.retiring
        if key.removal is not Removal.NEVER and (key.disabled_at is None or key.enabled_by_hand)
    ]
    return tuple(dict.fromkeys(hashes))
