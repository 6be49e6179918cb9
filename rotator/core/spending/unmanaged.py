"""The keys that no target manages, with their spending against their own limits."""

from collections.abc import Collection, Iterable
from datetime import datetime

from rotator.core.keys.model import IssuedKey, find_invalid_reason, get_limit_period_end
from rotator.core.keys.owner import classify_key
from rotator.core.spending.budget import count_against_limit
from rotator.core.spending.usage import UNMANAGED_KEYS_TARGET, Allowance, UsageSnapshot
from rotator.structs import Frozen


class UnmanagedKey(Frozen):
    """A listed key that belongs to no configured target.

    Attributes:
        allowance: the spending against the key's own limit, or None if it has no limit.
        former_target: the removed target to which its spending is still attributed, or None.
    """

    key: IssuedKey
    allowance: Allowance | None
    former_target: str | None

    @property
    def limit_share(self) -> float | None:
        """The fraction of the limit that is spent, or None if there is no limit or it is zero."""
        return self.allowance.spent_fraction if self.allowance is not None else None


def find_unmanaged_keys(
    keys: Iterable[IssuedKey], usage: UsageSnapshot, targets: Collection[str], installation: str
) -> list[UnmanagedKey]:
    """Return the unmanaged keys according to the usage, the largest spender first.

    A removed target's key is included while it works, because that target's row shows no limit.
    """
    now = usage.observed_at
    managed = {*targets, *(usage.attributed_to.get(name, name) for name in targets)}
    unmanaged = []
    for key in keys:
        reading = usage.get_key_usage(key.hash)
        serving = {reading.target} - {UNMANAGED_KEYS_TARGET} if reading is not None else set()
        owner = classify_key(key, installation, managed.__contains__, serving=serving)
        if owner.is_unmanaged and (owner.target is None or find_invalid_reason(key, now) is None):
            unmanaged.append(UnmanagedKey(key, _compute_allowance(key, now), owner.target))
    return sorted(unmanaged, key=lambda row: (-(row.key.credits.monthly or 0.0), row.key.name))


def _compute_allowance(key: IssuedKey, now: datetime) -> Allowance | None:
    if key.limit is None:
        return None
    limit = key.own_limit
    spent = count_against_limit(limit, key) or 0.0
    return Allowance(spent, key.limit, get_limit_period_end(key.limit_reset, now))
