"""End what another process left half-done, and fence: write a secret again unchanged.

After a fence, a publish that was based on the version before it fails, however late it lands.
"""

from __future__ import annotations

from dataclasses import replace

from rotator.core.ledger import edits
from rotator.core.ledger.edits import PromoteKey
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import FenceSecret, RecoverClaim
from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError
from rotator.engine.storage.audit import append_audit_event
from rotator.errors import CheckAndSetConflictError
from rotator.events import Phase, Result, SecretFence, StepSettled

_AUDIT_STEPS_BY_CLAIM_KIND = {
    ClaimKind.ROTATE: ("claim", "mint", "publish", "promote"),
    ClaimKind.ROLLBACK: ("claim", "enable", "publish", "promote"),
    ClaimKind.DISABLE: ("claim", "disable", "disabled"),
    ClaimKind.DELETE: ("claim", "delete", "removed"),
    ClaimKind.FENCE: ("claim", "fence", "withdraw"),
}
"""What may be open in the audit trail of a change that was interrupted."""


def recover_claim(attempt: ActionAttempt, change: RecoverClaim) -> None:
    """Write the outcomes that were left open, and then what is true now.

    Raises:
        ChangeFailed, ServiceError: it stopped; the next pass begins anew.
    """
    claim = change.claim
    served = change.edit.served.hash if isinstance(change.edit, PromoteKey) else None
    for step in _AUDIT_STEPS_BY_CLAIM_KIND[claim.kind]:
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
        append_audit_event(attempt.context, event)
    if change.fence:
        attempt.take_over_claim()
        _rewrite_secret_unchanged(attempt)
    attempt.edit_ledger(change.edit)


def fence_secret(attempt: ActionAttempt, change: FenceSecret) -> None:
    """Claim the target, write its secret again unchanged, and record something.

    Raises:
        ChangeFailed, ServiceError: it stopped; the next pass begins anew.
    """
    attempt.acquire_claim(change.claim)
    _rewrite_secret_unchanged(attempt)
    attempt.edit_ledger(change.edit)


def _rewrite_secret_unchanged(attempt: ActionAttempt) -> None:
    """Write the secret again unchanged.

    Raises:
        ChangeFailed: it changed meanwhile; then the next pass sees that it moved.
    """
    seen = attempt.snapshot.secret
    read = attempt.context.secrets.read(attempt.snapshot.target.secret.path)
    if read.fields is None or not seen.is_same_version(read.version, read.created_time):
        raise ActionFailedError(Reason.READ_STALE, is_expected=True)
    attempt.require_claim_time()
    try:
        written = attempt.write_secret(SecretFence, "fence", read.fields, read.version)
    except CheckAndSetConflictError:
        raise ActionFailedError(Reason.READ_STALE, is_expected=True) from None
    attempt.written_secret = replace(written, value=seen.value)
    attempt.edit_ledger(edits.RenewClaim(written.version, written.created_time))
