"""The keys that no target manages, with their spending against their own limits."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import datetime

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, KeyLimit, find_invalid_reason, get_limit_period_end
from rotator.core.spending.limits import count_against_limit
from rotator.core.spending.usage import UNMANAGED_KEYS_TARGET, Allowance, UsageSnapshot


@dataclass(frozen=True, slots=True)
class UnmanagedKey:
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
    keys: Iterable[IssuedKey], usage: UsageSnapshot, targets: Collection[str]
) -> list[UnmanagedKey]:
    """Return the keys whose spending counts for none of `targets`, the largest spender first.

    A removed target's key is included while it works, because that target's row shows no limit.
    """
    now = usage.observed_at
    managed = {*targets, *(usage.attributed_to.get(name, name) for name in targets)}
    unmanaged = []
    for key in keys:
        target = _find_attributed_target(key, usage)
        if target is None or (target not in managed and find_invalid_reason(key, now) is None):
            unmanaged.append(UnmanagedKey(key, _compute_allowance(key, now), target))
    return sorted(unmanaged, key=lambda row: (-(row.key.credits.monthly or 0.0), row.key.name))


def _find_attributed_target(key: IssuedKey, usage: UsageSnapshot) -> str | None:
    if (reading := usage.get_key_usage(key.hash)) is not None:
        return None if reading.target == UNMANAGED_KEYS_TARGET else reading.target
    marker = parse_marker(key.name)  # The unused key of an unfinished rotation has no reading.
    return marker.target if marker is not None else None


def _compute_allowance(key: IssuedKey, now: datetime) -> Allowance | None:
    if key.limit is None:
        return None
    limit = KeyLimit(key.limit, key.limit_reset, key.include_byok_in_limit)
    spent = count_against_limit(limit, key) or 0.0
    return Allowance(spent, key.limit, get_limit_period_end(key.limit_reset, now))
