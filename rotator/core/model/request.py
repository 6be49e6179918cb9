"""What an operator asks of one target, and how it is known to be done.

No clocks are compared for that. A clock that is set back between the request and the claim
would have the key rotated again and again, until it has caught up.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime

from rotator.core.ledger.model import Claim, ClaimKind, Ledger
from rotator.core.reasons import EMERGENCY_REASONS


@dataclass(frozen=True, slots=True)
class RequestBaseline:
    """What a ledger said when a rotation was asked for.

    Attributes:
        served_hash: hash of the key that was served, or None.
        claim_started_at: when the rotation was claimed that was under way then, or None.
        maybe_published: whether its key may have been served by then. Then it does not count: whoever
            asks for a new key may know that this one leaked, too.
    """

    served_hash: str | None = None
    claim_started_at: datetime | None = None
    maybe_published: bool = True


@dataclass(frozen=True, slots=True)
class RollbackSelection:
    """An operator wants an older key served again.

    Attributes:
        key: its hash; None asks only for what must be settled before one can be chosen.
        is_auto_selected: whether rotator chose it, because nobody named one.
    """

    key: str | None = None
    is_auto_selected: bool = False


@dataclass(frozen=True, slots=True)
class OperatorRequest:
    """An operator asks for a rotation now, or for the way back from one.

    Attributes:
        names_target: whether the target was named, and not only swept up with all others;
            a target on hold is rotated only then.
        compromised: skip all waits, and disable all predecessors.
        single_key: only the key in `before` leaked, which may be another target's. It goes at once,
            wherever it is; all others keep their grace.
        preempts_claim: do not wait for the end of another process's claim any longer.
        overwrite_foreign: replace the value even if it is not a key of this account.
        baseline: what the ledger said when it was asked for, or None until the ledger is read.
        rollback: set if an older key is wanted back, and no new one.
        adopt: set if the key that is served is to be taken as it is.
    """

    names_target: bool = True
    compromised: bool = False
    single_key: bool = False
    preempts_claim: bool = False
    overwrite_foreign: bool = False
    baseline: RequestBaseline | None = None
    rollback: RollbackSelection | None = None
    adopt: bool = False

    def with_baseline(
        self, ledger: Ledger | None, version: int = 0, created_time: datetime | None = None
    ) -> OperatorRequest:
        """Return the demand with what the ledger and the secret's version were when first read for it."""
        if self.baseline is not None:
            return self
        return replace(self, baseline=_build_baseline(ledger, version, created_time))

    def can_preempt(self, claim: Claim, holder: str) -> bool:
        """Tell whether a process waits no longer for the end of a claim.

        A rollback's must expire in every case: its late "enable" could revive a leaked key. An emergency
        that somebody else began since does what is asked for: two that take over from each other never end.
        """
        began = self.baseline is not None and claim.started_at != self.baseline.claim_started_at
        rotates = claim.kind is ClaimKind.ROTATE and claim.reason in EMERGENCY_REASONS
        same = began and rotates and claim.holder != holder and not self.single_key
        return self.preempts_claim and claim.kind is not ClaimKind.ROLLBACK and not same

    def is_rotation_done(self, ledger: Ledger) -> bool:
        """Tell whether a key that rotator made since the demand is served."""
        served = ledger.served
        if self.single_key and self.baseline is not None:
            return served is not None and served.hash != self.baseline.served_hash
        if self.baseline is None or served is None or served.claimed_at is None:
            return False
        too_old = (
            self.baseline.maybe_published and served.claimed_at == self.baseline.claim_started_at
        )
        return served.hash != self.baseline.served_hash and not too_old


def _build_baseline(
    ledger: Ledger | None, version: int, created_time: datetime | None
) -> RequestBaseline:
    if ledger is None:
        return RequestBaseline()
    claim = ledger.claim
    rotates = claim is not None and claim.kind is ClaimKind.ROTATE
    return RequestBaseline(
        served_hash=ledger.served.hash if ledger.served is not None else None,
        claim_started_at=claim.started_at if claim is not None and rotates else None,
        maybe_published=claim is None or not claim.is_based_on(version, created_time),
    )
