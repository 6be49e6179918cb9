"""How much of its limit a target has spent, and what is left."""

from datetime import datetime
from math import inf

from rotator.core.formatting import format_money
from rotator.core.keys.model import find_invalid_reason, get_limit_period_end
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.exemptions import (
    build_unenforced_budget,
    describe_exemption,
    is_shared_without_limit,
)
from rotator.core.spending.remainders import find_pending_remainder
from rotator.core.spending.target_budgets import (
    build_reported_budget,
    compute_lifetime_spending,
    find_shared_console_limit,
    has_configured_limit,
)
from rotator.core.spending.thresholds import (
    NEARLY_SPENT_ADVICE,
    NEARLY_SPENT_EFFECT,
    is_nearly_spent,
)
from rotator.core.spending.usage import Allowance
from rotator.core.target import LimitReset
from rotator.structs import Frozen


class BudgetUsage(Frozen):
    """A target's spending and remaining budget, for display.

    Attributes:
        spent_this_month: credits spent in this calendar month, in US dollars, from the usage
            snapshot.
        spent_against_limit: the spending that counts against the limit in its current period.
        limit: the limit in US dollars, or None for no limit.
        reset: the limit's period, or None for a lifetime limit.
        remaining: what the served key can still spend in this period. It is infinite without a
            limit, and 0 if the key is invalid.
        resets_at: when the limit next resets, or None if it never does.
        uncounted_byok: BYOK spending since the last reset that the limit does not count.
        is_exhausted: whether the limit is reached, which it can be with less than a cent left.
        exemption: says that a key is exempt from the limit and what ends that, or is "".
        lifetime_spent: what a lifetime limit would count as spent, or None if that is unknown.
        is_served_key_only: whether the limit is the served key's own, so that old keys do not count.
        configured_limit: the target's setting from which `limit` was computed, or None.
        is_stop_pending: whether the limit is reached, but the served key can still spend.
        since: when the target or its served key was created, whichever is earlier.
        has_advance: whether the served key has yet to get its remainder.
    """

    spent_this_month: float = 0.0
    spent_against_limit: float = 0.0
    limit: float | None = None
    reset: LimitReset | None = None
    remaining: float = inf
    resets_at: datetime | None = None
    uncounted_byok: float = 0.0
    is_exhausted: bool = False
    exemption: str = ""
    lifetime_spent: float | None = None
    is_served_key_only: bool = False
    configured_limit: float | None = None
    is_stop_pending: bool = False
    since: datetime | None = None
    has_advance: bool = False

    @property
    def spent_fraction(self) -> float:
        """The spent share of the limit, where 1.0 is all of it. It is 0.0 without a limit.

        It is also 0.0 for a limit of 0. For any other exhausted limit, it is at least 1.0.
        """
        if not self.limit:
            return 0.0
        return max(self.spent_against_limit / self.limit, float(self.is_exhausted))

    @property
    def allowance(self) -> Allowance | None:
        """What the customer may see of the limit, or None if there is no limit."""
        if self.limit is None:
            return None
        return Allowance(
            self.spent_against_limit,
            self.limit,
            self.resets_at,
            exemption=self.exemption,
            is_served_key_only=self.is_served_key_only,
        )


def compute_budget_usage(snapshot: Snapshot) -> BudgetUsage:
    """Compute a target's budget usage from the snapshot's key listing or key lookups.

    `spent_this_month` is left at 0 for the caller to fill in.
    """
    return compute_limit_usage(snapshot, compute_lifetime_spending(snapshot))


def compute_limit_usage(snapshot: Snapshot, lifetime_spent: float | None = None) -> BudgetUsage:
    budget = build_reported_budget(snapshot)
    key = snapshot.find_served_key()
    remaining = 0.0 if find_invalid_reason(key, snapshot.earliest_now) is not None else inf
    if key is not None and key.limit is not None:
        remaining = min(remaining, max(0.0, key.limit_remaining or 0.0))
    can_spend = remaining > 0
    if budget is not None and not is_shared_without_limit(snapshot):
        remaining = min(remaining, max(0.0, budget.limit_amount - budget.total_spent))
    unenforced = build_unenforced_budget(snapshot)
    budget = unenforced or budget
    configured = snapshot.target.key.limit
    if budget is None or budget.limit_amount == inf:
        return BudgetUsage(
            remaining=remaining, lifetime_spent=lifetime_spent, configured_limit=configured
        )
    reset = budget.limit.reset
    first_seen = snapshot.ledger.first_seen
    return BudgetUsage(
        spent_against_limit=budget.total_spent,
        limit=budget.limit_amount,
        reset=reset,
        remaining=remaining,
        resets_at=get_limit_period_end(reset, snapshot.earliest_now),
        uncounted_byok=budget.uncounted_byok,
        is_exhausted=budget.is_exhausted(),
        is_served_key_only=unenforced is None and not counts_all_keys(snapshot),
        exemption=describe_exemption(snapshot),
        lifetime_spent=lifetime_spent,
        configured_limit=configured,
        is_stop_pending=can_spend and budget.is_exhausted(),
        since=min(first_seen, key.created_at or first_seen) if key else first_seen,
        has_advance=bool(snapshot.target.leaked_key and find_pending_remainder(snapshot)),
    )


def counts_all_keys(snapshot: Snapshot) -> bool:
    return has_configured_limit(snapshot) or find_shared_console_limit(snapshot) is not None


def check_nearly_spent(snapshot: Snapshot) -> Finding | None:
    """Return a finding, which changes no state, if the served key was seen to be nearly spent."""
    key = snapshot.find_served_key()
    if key is None or key.limit is None or not snapshot.target.is_configured:
        return None
    usage = compute_limit_usage(snapshot)
    if not is_nearly_spent(usage.spent_against_limit, usage.remaining):
        return None
    if find_pending_remainder(snapshot):
        return None  # Only the advance is nearly spent.
    left = f"Only {format_money(usage.remaining)} of the limit is left"
    return Finding(Reason.LIMIT_NEAR, f"{left}: {NEARLY_SPENT_ADVICE}. {NEARLY_SPENT_EFFECT}.")
