"""The members whom a target's next key does not inherit as its creator.

It is an entry of `Ledger.extensions`, for a target that `rotate --drop-creator` gave no new key.
"""

from rotator.core.ledger.extensions import Extension
from rotator.core.ledger.model import Ledger
from rotator.structs import Frozen


def list_dropped_creators(ledger: Ledger) -> list[object]:
    stored = ledger.get_extension(Extension.DROPPED_CREATORS)
    return stored if isinstance(stored, list) else []


class DropCreator(Frozen):
    """Keep a member from becoming the creator of a later key."""

    creator: str
    audit_name = "look"

    def apply(self, ledger: Ledger) -> Ledger:
        others = [known for known in list_dropped_creators(ledger) if known != self.creator]
        return ledger.with_extension(Extension.DROPPED_CREATORS, [*others, self.creator])
