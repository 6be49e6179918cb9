"""Why a target or a key cannot spend. Every view only presents this value."""

from datetime import datetime
from math import inf

from rotator.core.formatting import format_limit, format_until_reset
from rotator.core.reasons import Reason
from rotator.core.target import LimitReset
from rotator.structs import Frozen

_LABELS = {
    Reason.LIMIT_SPENT: "limit reached",
    Reason.ADVANCE_SPENT: "advance spent",
    Reason.BUDGET_SPENT: "budget spent",
    Reason.CREDITS_EXHAUSTED: "no credits",
    Reason.SUSPENDED: "suspended",
    Reason.ENDED: "ended",
} | dict.fromkeys((Reason.DISABLED, Reason.DISABLED_BY_HAND, Reason.OVER_LIMIT), "disabled")


class Stop(Frozen):
    """Why paid requests are rejected. Only `reason` may be shown to a customer.

    Attributes:
        amount, reset: the limit or budget that is spent. `amount` is None for any other cause.
        ends_at: when that limit or budget resets, or None if only an operator ends the stop.
        name: which limit or budget it is.
    """

    reason: Reason
    amount: float | None = None
    reset: LimitReset | None = None
    ends_at: datetime | None = None
    name: str = "limit"

    @property
    def label(self) -> str:
        return _LABELS.get(self.reason, "no usable key")

    @property
    def until(self) -> str:
        return format_until_reset(self.ends_at, self.name)

    @property
    def sentence(self) -> str:
        if self.amount is None:
            return self.reason.meaning
        spent = f"The {self.name} of {format_limit(self.amount, self.reset)} is spent"
        return f"{spent}, so paid requests are rejected {self.until}."

    @property
    def rank(self) -> tuple[bool, float]:
        """Of several stops, views show the greatest: one that no reset ends, or else the longest."""
        return self.amount is None, self.ends_at.timestamp() if self.ends_at else inf
