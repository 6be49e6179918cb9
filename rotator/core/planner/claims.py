"""Builder of the claim that every planned change to a key or a secret runs under."""

from __future__ import annotations

from datetime import timedelta

from rotator.core.ledger.model import Claim, ClaimKind
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import EMERGENCY_REASONS, Reason

EMERGENCY_CLAIM_TIMEOUT = timedelta(seconds=90)
"""The longest claim in an emergency: if the command dies, another process soon goes on."""


def build_claim(
    snapshot: Snapshot, kind: ClaimKind, reason: Reason, key: str | None = None
) -> Claim:
    """Return a claim on the target, based on the secret as it was observed."""
    timeout, ledger = snapshot.settings.claim_timeout, snapshot.ledger
    if (
        reason in EMERGENCY_REASONS and ledger.failure is None
    ):  # after a failure, slow services get time
        timeout = min(timeout, EMERGENCY_CLAIM_TIMEOUT)
    return Claim(
        kind=kind,
        op=snapshot.claim_ids.op,
        holder=snapshot.identity.holder,
        started_at=snapshot.now,
        timeout=timeout,
        reason=reason,
        base_version=snapshot.secret.version,
        base_created_time=snapshot.secret.created_time,
        key=key,
    )
