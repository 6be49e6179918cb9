"""Rules for a target that an operator has removed with `rotator remove`.

A target that is merely missing from a configuration may be in another one, so its pending delivery
and its missing files keep its old keys enabled. `rotator remove` ends those waits for each key that
the application cannot have. The permission is stored with the key, in values that every release can
read, so that a daemon which still has the target does not undo it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from typing import ClassVar

from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, RemovalMode, RetiringKey, TrackedKey
from rotator.core.reasons import Reason
from rotator.core.target import Target


def is_retired_by_removal(target: Target, key: TrackedKey) -> bool:
    """Return whether `rotator remove` has left an old key to wait only until it is unused."""
    return isinstance(key, RetiringKey) and key.why is Reason.RETIRED and not target.is_configured


@dataclass(frozen=True, slots=True)
class RecordRemoval:
    """Record that an operator removed the target.

    Attributes:
        kept: the hashes of the keys that the application may have. All other old keys retire.
        disabled: the hashes of the keys that were disabled at `at`.
    """

    audit_name: ClassVar[str] = "remove_target"

    kept: frozenset[str]
    disabled: frozenset[str]
    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger without its hold and its failure, which nothing could end later."""
        ledger = edits.ForceRetireKeys(self.disabled).apply(edits.RELEASE_HOLD.apply(ledger))
        for key in ledger.retiring:
            if key.hash in self.disabled:
                ledger = ledger.with_retiring_key(replace(key, disabled_at=self.at))
            elif key.hash not in self.kept and key.removal is RemovalMode.AFTER_GRACE:
                ledger = ledger.with_retiring_key(replace(key, why=Reason.RETIRED))
        return ledger
