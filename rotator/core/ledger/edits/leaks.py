"""Edits that mark keys as leaked, or clear that mark."""

from copy import replace
from typing import ClassVar

from rotator.core.ledger.edits.base import CLEARED_GRACE_FIELDS, update_retiring_key
from rotator.core.ledger.model import Ledger, RemovalMode, RetiringKey
from rotator.core.reasons import Reason
from rotator.structs import Frozen


class MarkCompromised(Frozen):
    """Mark the target's keys as leaked.

    Retiring keys become due for immediate removal, except those that are still served at a former
    path. The served key is replaced as soon as the target may have a new key.

    Attributes:
        all_keys: whether to mark the retiring keys too, and not only the served key.
    """

    audit_name: ClassVar[str] = "leaked"

    all_keys: bool = True

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the served key flagged as leaked.

        With `all_keys`, the retiring keys are flagged too. They become due for immediate removal.
        A key left behind at a former path is not flagged.
        """
        if ledger.served is not None:  # A leaked key is replaced anyway, and is never enabled.
            served = replace(ledger.served, compromised=True, deferred_rotation=None)
            ledger = replace(ledger, served=served)
        for entry in ledger.retiring if self.all_keys else ():
            ledger = _mark_retiring_key_compromised(ledger, entry)
        return ledger


class MarkKeyCompromised(Frozen):
    """Mark one key as leaked, so that it is removed immediately, or replaced if it is served."""

    audit_name: ClassVar[str] = "old_key_leaked"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with the key flagged as leaked; unchanged if the key is untracked.

        A retiring key becomes due for immediate removal. A key left behind at a former path is not
        flagged.
        """
        if ledger.served is not None and ledger.served.hash == self.key:
            return replace(ledger, served=replace(ledger.served, compromised=True))
        entry = ledger.find_retiring_key(self.key)
        return ledger if entry is None else _mark_retiring_key_compromised(ledger, entry)


class ClearKeyCompromised(Frozen):
    """Clear a key's leaked flag, because an operator rolled another target back to that key."""

    audit_name: ClassVar[str] = "old_key_wanted"

    key: str

    def apply(self, ledger: Ledger) -> Ledger:
        """Clear the leaked flag. A retiring key also returns to removal after its grace period."""
        if ledger.served is not None and ledger.served.hash == self.key:
            return replace(ledger, served=replace(ledger.served, compromised=False))
        why, removal = Reason.MAYBE_SERVED, RemovalMode.AFTER_GRACE
        return update_retiring_key(ledger, self.key, compromised=False, why=why, removal=removal)


def _mark_retiring_key_compromised(ledger: Ledger, entry: RetiringKey) -> Ledger:
    """Return the ledger with a retiring key marked for immediate removal.

    The ledger is returned unchanged if the key is still served at a former path. Otherwise the key
    is also flagged as leaked, and an earlier disable is forgotten, so that it is disabled again.
    """
    if entry.removal is RemovalMode.NEVER:
        return ledger
    return ledger.with_retiring_key(
        replace(
            entry,
            why=Reason.COMPROMISED,
            removal=RemovalMode.AT_ONCE,
            never_served=False,  # a hold would block the removal of a never-served key
            compromised=True,
            # Disable the key again even if it was disabled: it may have been re-enabled since.
            disabled_at=None,
            enabled_by_hand=False,
            **CLEARED_GRACE_FIELDS,
        )
    )
