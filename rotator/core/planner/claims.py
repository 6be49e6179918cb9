"""Construction of claims.

A claim is a lock on one target with a timeout, and a record of the action that its holder intends.
The planner only builds the claim. The engine acquires it by writing it to the ledger with
check-and-set, before the action's first side effect. `recovery` handles claims that expire.
"""

from datetime import timedelta

from rotator.core.ledger.model import Claim, ClaimKind
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import LEAK_REASONS, Reason

EMERGENCY_CLAIM_TIMEOUT = timedelta(seconds=90)
"""Maximum timeout of an emergency's claim. If the command is killed, another process can soon take
over and disable the leaked key."""


def build_claim(
    snapshot: Snapshot, kind: ClaimKind, reason: Reason, key: str | None = None
) -> Claim:
    """Return a new claim for this process, based on the observed version of the secret.

    The engine and recovery compare that version with the secret's current one to detect writes that
    happened after the action was planned. After a leak, the timeout is at most
    `EMERGENCY_CLAIM_TIMEOUT`, unless the ledger records a failure.

    Args:
        key: hash of the key to disable, delete or roll back to.
    """
    timeout = snapshot.settings.claim_timeout
    ledger = snapshot.ledger
    # After a failure, an emergency gets the full timeout, because slow services may be the cause.
    if reason in LEAK_REASONS and ledger.failure is None:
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
