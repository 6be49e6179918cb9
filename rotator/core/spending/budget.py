"""A limit, what was spent against it, and the limit that follows for each key.

Limits that rotator computes are rounded down to whole cents, so that OpenRouter has no reason to
round them up. Configured and inherited limits are sent unchanged.
"""

from collections.abc import Mapping
from copy import replace
from decimal import ROUND_FLOOR, Decimal
from math import fsum, inf

from rotator.core.keys.model import (
    MAX_LIMIT_USD,
    IssuedKey,
    KeyLimit,
    clamp_limit,
)
from rotator.core.ledger.model import (
    KeyTerms,
    SpendingReading,
)
from rotator.core.target import KeySettings
from rotator.structs import Frozen

_AMOUNT_DECIMALS = 9
"""Decimals in OpenRouter's amounts. Any further digits are floating-point error."""

_ADVANCE_SHARE = 0.1
_MIN_ADVANCE_USD = 1.0
"""OpenRouter rejects a request that could cost more than the key has left."""


def floor_to_cents(amount: float) -> float:
    """Round an amount down to whole cents, but not below zero. 7.699999999999999 counts as 7.70.

    An amount above `MAX_LIMIT_USD`, including infinity, is returned unchanged.
    """
    if amount <= 0 or amount > MAX_LIMIT_USD:  # an amount above the maximum is never sent
        return max(0.0, amount)
    exact = Decimal(f"{amount:.{_AMOUNT_DECIMALS}f}")
    return float(exact.quantize(Decimal("0.01"), ROUND_FLOOR))


def compute_remaining_limit(limit: float, spent: float) -> float:
    """Return what is left of a limit in whole cents, or the exact limit if nothing was spent."""
    return limit if round(spent, _AMOUNT_DECIMALS) <= 0 else floor_to_cents(limit - spent)


def is_clearly_lower(amount: float, limit: float) -> bool:
    """Return whether an amount lacks more of a limit than the cent that each rotation can lose."""
    return limit - amount > min(1.0, limit / 100)


def get_key_remaining_limit(key: IssuedKey) -> float | None:
    """Return what a key has left to pass on to its successor, or None if that is unknown.

    The result is also None for a key without a limit.
    """
    if key.limit is None or key.limit_remaining is None:
        return None
    return compute_remaining_limit(key.limit, key.limit - key.limit_remaining)


class Budget(Frozen):
    """A target's limit, and what its keys have spent against it in the current period.

    `target_budgets` builds a target's budgets, and shows which one answers which question.

    Attributes:
        limit: the target's limit.
        spent_by_key: each key's spending by hash, or None if OpenRouter did not report it.
        spent_by_deleted_keys: the spending of deleted keys, or None if it is unknown.
        uncounted_byok: BYOK spending in the same period that the limit does not count.
        served_is_exhausted: whether the served key was seen to have nothing left of its own limit.
        recorded_minimum: if `spent_by_deleted_keys` is None, the part of it that is on record.
        is_customer_limit: whether the limit is one that is configured for a customer.
        is_settling: whether the figures may lack spending of a key that the customer has reported.
        gives_advance: whether keys get only a part of the remainder until then (`advances`).
    """

    limit: KeyLimit
    spent_by_key: Mapping[str, float | None]
    spent_by_deleted_keys: float | None = 0.0
    uncounted_byok: float = 0.0
    served_is_exhausted: bool = False
    recorded_minimum: float = 0.0
    is_customer_limit: bool = False
    is_settling: bool = False
    gives_advance: bool = False

    @property
    def limit_amount(self) -> float:
        """The limit as a number, which is infinite if there is none."""
        return inf if self.limit.amount is None else self.limit.amount

    @property
    def total_spent(self) -> float:
        """The sum of all known spending. `fsum` makes it independent of the order of the keys.

        If some spending is unknown, the sum can prove that the limit is spent, but never that
        anything is left.
        """
        amounts = (self.spent_by_deleted_keys, self.recorded_minimum, *self.spent_by_key.values())
        return fsum(amount for amount in amounts if amount is not None)

    def is_spending_known(self) -> bool:
        """Return whether the spending of every key is known, so that `total_spent` is complete."""
        return None not in (self.spent_by_deleted_keys, *self.spent_by_key.values())

    def is_exhausted(self) -> bool:
        """Return whether the limit is reached, or only an unusable fraction of a cent is left."""
        if self.total_spent >= self.limit_amount:
            return True
        return (
            self.served_is_exhausted
            and compute_remaining_limit(self.limit_amount, self.total_spent) == 0
        )

    def rejects_requests(self) -> bool:
        """Return whether the limit is reached, or the served key is exhausted and stays so."""
        is_never_raised = self.limit.reset is None and not self.is_spending_known()
        return self.is_exhausted() or (self.served_is_exhausted and is_never_raised)

    def with_amount(self, amount: float | None) -> Budget:
        """Return the same spending against a limit of another amount."""
        return replace(self, limit=replace(self.limit, amount=amount))

    def passes_on_remainder(self) -> bool:
        """Return whether a new key gets only what is left of the limit.

        A periodic limit then needs a write at the reset. That is worthwhile only for a customer who
        is near the limit, or has reported a key. For an application, a late write would be an outage.
        """
        is_half_spent = 2 * self.total_spent >= self.limit_amount
        is_near_limit = self.is_customer_limit and is_half_spent
        return self.limit.reset is None or is_near_limit or self.is_settling

    def compute_new_key_limit(self) -> KeyLimit:
        """Return a new key's limit: the whole limit, or with `passes_on_remainder` what is left.

        An exhausted budget gives a limit of 0, never None, which would mean unlimited.
        """
        if self.is_exhausted():
            return self._build_limit(0.0)
        spent = self.total_spent if self.passes_on_remainder() else 0.0
        return self._build_limit(self._compute_available(spent))

    def compute_key_limit(self, key: IssuedKey) -> KeyLimit:
        """Return the limit that a valid key should have.

        The key's current limit is clamped to the acceptable range, so that no write is needed if it
        is already within that range.

        That is normally the whole limit. If the budget is exhausted, it is at most what the key has
        spent. If some spending is unknown, the key's limit is never raised. For a lifetime limit or a
        customer, anything from what the other keys have left up to the whole limit is acceptable, so
        that a higher limit adds exactly the difference.
        """
        current = inf if key.limit is None else key.limit
        spent_by_key = self.spent_by_key.get(key.hash) or 0.0
        lowest = self.limit_amount
        highest = self.limit_amount
        if self.is_exhausted():
            lowest = 0.0
            highest = min(self.limit_amount, floor_to_cents(spent_by_key))
            if current <= min(self.limit_amount, spent_by_key):
                highest = current  # the key already cannot spend any more
        elif not self.is_spending_known():
            lowest = 0.0  # the budget may be exhausted, so do not raise the key's limit
        elif self.limit.reset is None or self.is_customer_limit:
            lowest = self._compute_available(self.total_spent - spent_by_key)
        limit = self._build_limit(min(max(current, lowest), highest))
        # A key may have a limit above OpenRouter's current maximum. Clamp only when changing it.
        return limit if limit.matches_key(key) else replace(limit, amount=clamp_limit(limit.amount))

    def compute_key_share(self, key_hash: str) -> KeyLimit:
        """Return the limit minus the recorded spending of the other keys."""
        spent_by_others = self.total_spent - (self.spent_by_key.get(key_hash) or 0.0)
        return self._build_limit(compute_remaining_limit(self.limit_amount, spent_by_others))

    def _compute_available(self, spent: float) -> float:
        """Return the remainder, or an advance on it. With unknown spending, no run would raise that."""
        left = compute_remaining_limit(self.limit_amount, spent)
        if not (self.gives_advance and self.is_spending_known()):
            return left
        return min(left, max(_MIN_ADVANCE_USD, floor_to_cents(left * _ADVANCE_SHARE)))

    def _build_limit(self, amount: float) -> KeyLimit:
        """Return this budget's limit with another amount. Infinity means no limit."""
        finite_amount = None if amount == inf else amount
        return KeyLimit(finite_amount, self.limit.reset, self.limit.include_byok)


def count_against_limit(limit: KeyLimit, spent: SpendingReading | IssuedKey) -> float | None:
    """Return the part of some spending that counts against a limit, or None if it is unknown."""
    credit_amount = spent.credits.get_period_amount(limit.reset)
    byok_amount = spent.byok.get_period_amount(limit.reset) if limit.include_byok else 0.0
    return None if credit_amount is None or byok_amount is None else credit_amount + byok_amount


def resolve_limit(settings: KeySettings, inherit_from: IssuedKey | KeyTerms | None) -> KeyLimit:
    """Return the configured limit, inheriting the period and BYOK setting if they are not set."""
    include_byok = settings.include_byok_in_limit
    if inherit_from is not None and include_byok is None:
        include_byok = inherit_from.include_byok_in_limit
    reset = settings.resolve_limit_reset(
        inherit_from.limit_reset if inherit_from is not None else None
    )
    return KeyLimit(None if settings.limit == inf else settings.limit, reset, include_byok or False)


def has_spent_limit(settings: KeySettings, key: IssuedKey) -> bool:
    """Return whether one key alone has spent the target's configured limit."""
    if settings.limit is None:
        return False
    return (count_against_limit(resolve_limit(settings, key), key) or 0.0) >= settings.limit
