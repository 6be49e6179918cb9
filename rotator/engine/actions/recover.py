"""End what another process left half-done, and fence: write a secret again unchanged.

After a fence, a publish that was based on the version before it fails, however late it lands.
"""

from __future__ import annotations

from dataclasses import replace

from rotator.core.ledger import edits
from rotator.core.ledger.edits import Promote
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import Fence, Settle
from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import Attempt, ChangeFailed
from rotator.engine.storage.audit import append
from rotator.errors import CheckAndSetConflict
from rotator.events import Phase, Result, SecretFence, StepSettled

_STEPS = {
    ClaimKind.ROTATE: ("claim", "mint", "publish", "promote"),
    ClaimKind.ROLLBACK: ("claim", "enable", "publish", "promote"),
    ClaimKind.DISABLE: ("claim", "disable", "disabled"),
    ClaimKind.DELETE: ("claim", "delete", "removed"),
    ClaimKind.FENCE: ("claim", "fence", "withdraw"),
}
"""What may be open in the audit trail of a change that was interrupted."""


def settle(attempt: Attempt, change: Settle) -> None:
    """Write the outcomes that were left open, and then what is true now.

    Raises:
        ChangeFailed, ServiceError: it stopped; the next pass begins anew.
    """
    claim = change.claim
    served = change.then.served.hash if isinstance(change.then, Promote) else None
    for step in _STEPS[claim.kind]:
        result = Result.INTERRUPTED
        # The ledger has the claim, and the secret the key.
        if step == "claim" or served is not None:
            result = Result.NOT_FOUND if step == "promote" else Result.FOUND
        event = StepSettled(
            phase=Phase.OUTCOME,
            op=f"{claim.op}/{step}",
            target=attempt.snapshot.target.name,
            reason=claim.reason,
            key_hash=served if served is not None else claim.key,
            result=result,
        )
        append(attempt.context, event)
    if change.fence:
        attempt.take_over()
        _write_unchanged(attempt)
    attempt.write(change.then)


def fence(attempt: Attempt, change: Fence) -> None:
    """Claim the target, write its secret again unchanged, and record something.

    Raises:
        ChangeFailed, ServiceError: it stopped; the next pass begins anew.
    """
    attempt.take_claim(change.claim)
    _write_unchanged(attempt)
    attempt.write(change.then)


def _write_unchanged(attempt: Attempt) -> None:
    """Write the secret again unchanged.

    Raises:
        ChangeFailed: it changed meanwhile; then the next pass sees that it moved.
    """
    seen = attempt.snapshot.secret
    read = attempt.context.secrets.read(attempt.snapshot.target.secret.path)
    if read.fields is None or not seen.same_version(read.version, read.created_time):
        raise ChangeFailed(Reason.READ_STALE, quiet=True)
    attempt.assert_time_left()
    try:
        written = attempt.write_secret(SecretFence, "fence", read.fields, read.version)
    except CheckAndSetConflict:
        raise ChangeFailed(Reason.READ_STALE, quiet=True) from None
    attempt.secret = replace(written, value=seen.value)
    attempt.write(edits.RenewClaim(written.version, written.created_time))
