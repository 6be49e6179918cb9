"""What an operator asks of one target, and how it is known to be done.

No clocks are compared for that. A clock that is set back between the request and the claim
would have the key rotated again and again, until it has caught up.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime

from rotator.core.ledger.model import Claim, ClaimKind, Ledger
from rotator.core.reasons import EMERGENCIES


@dataclass(frozen=True, slots=True)
class Before:
    """What a ledger said when a rotation was asked for.

    Attributes:
        served: hash of the key that was served, or None.
        claimed: when the rotation was claimed that was under way then, or None.
        published: whether its key may have been served by then. Then it does not count: whoever
            asks for a new key may know that this one leaked, too.
    """

    served: str | None = None
    claimed: datetime | None = None
    published: bool = True


@dataclass(frozen=True, slots=True)
class Rollback:
    """An operator wants an older key served again.

    Attributes:
        key: its hash; None asks only for what must be settled before one can be chosen.
        chosen: whether rotator chose it, because nobody named one.
    """

    key: str | None = None
    chosen: bool = False


@dataclass(frozen=True, slots=True)
class Demand:
    """An operator asks for a rotation now, or for the way back from one.

    Attributes:
        named: whether the target was named, and not only swept up with all others;
            a target on hold is rotated only then.
        compromised: skip all waits, and disable all predecessors.
        elsewhere: only the key in `before` leaked, which may be another target's. It goes at once,
            wherever it is; all others keep their grace.
        takes_over: do not wait for the end of another process's claim any longer.
        overwrite_foreign: replace the value even if it is not a key of this account.
        before: what the ledger said when it was asked for, or None until the ledger is read.
        rollback: set if an older key is wanted back, and no new one.
        adopt: set if the key that is served is to be taken as it is.
    """

    named: bool = True
    compromised: bool = False
    elsewhere: bool = False
    takes_over: bool = False
    overwrite_foreign: bool = False
    before: Before | None = None
    rollback: Rollback | None = None
    adopt: bool = False

    def anchored(
        self, ledger: Ledger | None, version: int = 0, created_time: datetime | None = None
    ) -> Demand:
        """Return the demand with what the ledger and the secret's version were when first read for it."""
        if self.before is not None:
            return self
        return replace(self, before=_before(ledger, version, created_time))

    def passes(self, claim: Claim, holder: str) -> bool:
        """Tell whether a process waits no longer for the end of a claim.

        A rollback's must expire in every case: its late "enable" could revive a leaked key. An emergency
        that somebody else began since does what is asked for: two that take over from each other never end.
        """
        began = self.before is not None and claim.started_at != self.before.claimed
        rotates = claim.kind is ClaimKind.ROTATE and claim.reason in EMERGENCIES
        same = began and rotates and claim.holder != holder and not self.elsewhere
        return self.takes_over and claim.kind is not ClaimKind.ROLLBACK and not same

    def is_rotated(self, ledger: Ledger) -> bool:
        """Tell whether a key that rotator made since the demand is served."""
        served = ledger.served
        if self.elsewhere and self.before is not None:
            return served is not None and served.hash != self.before.served
        if self.before is None or served is None or served.claimed_at is None:
            return False
        too_old = self.before.published and served.claimed_at == self.before.claimed
        return served.hash != self.before.served and not too_old


def _before(ledger: Ledger | None, version: int, created_time: datetime | None) -> Before:
    if ledger is None:
        return Before()
    claim = ledger.claim
    rotates = claim is not None and claim.kind is ClaimKind.ROTATE
    return Before(
        served=ledger.served.hash if ledger.served is not None else None,
        claimed=claim.started_at if claim is not None and rotates else None,
        published=claim is None or not claim.is_based_on(version, created_time),
    )
