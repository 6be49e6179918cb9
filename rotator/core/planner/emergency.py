"""What an emergency may conclude from a ledger, which can lag behind the secret.

The ledger lags if a rotation crashed between its publish and its record, and after an out-of-band
write to the secret.
"""

from __future__ import annotations

from rotator.core.ledger.model import Ledger, RemovalMode
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import has_secret_drifted
from rotator.core.reasons import EMERGENCY_REASONS


def is_ledger_stale(snapshot: Snapshot) -> bool:
    """Return whether Vault may serve another key than the one that the ledger records."""
    served, value = snapshot.ledger.served, snapshot.secret.value
    if served is not None and value is not None:
        return value.sha256 != served.value_sha256
    return has_secret_drifted(snapshot)


def find_replaced_key(ledger: Ledger, recorded: str | None) -> str | None:
    """Return the hash of the key that Vault served until the ledger's served key was published.

    Args:
        recorded: the key that the ledger recorded as served when the emergency began.
    """
    published_at = ledger.served.published_at if ledger.served is not None else None
    replaced = [key.hash for key in ledger.retiring if key.since == published_at]
    return replaced[0] if replaced and recorded not in replaced else recorded


def has_unrecorded_replacement(snapshot: Snapshot) -> bool:
    """Return whether this process published a replacement in an emergency, but could not record it."""
    claim, value = snapshot.claim, snapshot.secret.value
    if claim is None or value is None or value.sha256 is None:
        return False
    is_own = claim.holder == snapshot.identity.holder and claim.reason in EMERGENCY_REASONS
    is_newer = snapshot.secret.version > claim.base_version
    return is_own and is_newer and not snapshot.ledger.tracks_key(value.sha256)


def find_exposed_keys(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the hashes of the target's keys that may have leaked and are not disabled, the served key first."""
    ledger, value = snapshot.observed_ledger.ledger, snapshot.secret.value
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
