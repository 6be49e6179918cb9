"""Rules for a renamed target.

A rename leaves the former name's ledger behind, with the old keys from before the rename. Both
ledgers name the same secret field, which is how the rename is recognized.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

from rotator.core.formatting import format_names
from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, RetiringKey
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import DetachedHooks, Snapshot
from rotator.core.reasons import Reason


def check_detached_hooks(snapshot: Snapshot) -> Finding | None:
    """Return a finding if a push or restart hook matches only a former name of the target."""
    detached = snapshot.detached_hooks
    return None if detached is None else build_detached_hooks_finding(detached)


def build_detached_hooks_finding(detached: DetachedHooks) -> Finding:
    """Return the finding that says how to attach the hooks to the renamed target."""
    name = detached.current_name
    detail = (
        f"In the hook's `targets`, replace {format_names(detached.patterns)} with {name}, and then "
        f"run `rotator deliver {name}`. If the hook is no longer needed, remove it. Old keys stay "
        "enabled until then."
    )
    return Finding(Reason.HOOK_DETACHED, detail)


@dataclass(frozen=True, slots=True)
class AddFormerKeys:
    """Track the old keys from before a rename under the new name, with their grace periods."""

    audit_name: ClassVar[str] = "retire_keys"

    keys: tuple[RetiringKey, ...]

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the keys retiring. A claim is kept."""
        for key in self.keys:
            if not ledger.tracks_key(key.hash):
                # The key's spending has counted against the limit of the former name.
                ledger = ledger.with_retiring_key(replace(key, limit_kept=True))
        return ledger


@dataclass(frozen=True, slots=True)
class AddLeakedFormerKeys:
    """Track the old keys from before a rename as leaked, so that an emergency disables them too."""

    audit_name: ClassVar[str] = "old_key_leaked"

    keys: tuple[RetiringKey, ...]

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the keys due for immediate removal. A claim is kept."""
        for key in self.keys:
            if not ledger.tracks_key(key.hash):
                ledger = AddFormerKeys((key,)).apply(ledger)
                ledger = edits.MarkKeyCompromised(key.hash).apply(ledger)
        return ledger
