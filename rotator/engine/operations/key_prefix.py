"""Resolves the abbreviated key hashes that operators pass to `rollback` and `retire`."""

from __future__ import annotations

from rotator.core.ledger.model import Ledger
from rotator.core.target import Target
from rotator.errors import RotatorError


class UnknownKeyError(RotatorError):
    """A hash prefix matches none of the target's keys, or more than one."""


def resolve_key_prefix(target: Target, ledger: Ledger, prefix: str, *, served: bool = True) -> str:
    """Return the full hash of the only key in the target's ledger that matches a prefix.

    Args:
        served: whether the served key may match, in addition to the retiring keys.

    Raises:
        UnknownKeyError: no key matches, or more than one.
    """
    candidates = {entry.hash for entry in ledger.retiring}
    if served and ledger.served is not None:
        candidates.add(ledger.served.hash)
    matches = [key_hash for key_hash in candidates if key_hash.startswith(prefix.lower())]
    if len(matches) != 1:
        kind = "key" if served else "old key"
        quantity = f"no {kind}" if not matches else f"more than one {kind}"
        problem = f"{target.name} has {quantity} whose hash begins with {prefix!r}"
        raise UnknownKeyError(f"{problem}; `rotator status {target.name}` shows them")
    return matches[0]
