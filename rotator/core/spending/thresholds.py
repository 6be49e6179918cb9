"""Warnings that a target nears its limit: once for each share of it, until the limit resets.

The ledger says what was warned of, so that neither a restart nor a cron job repeats it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from math import inf

from rotator.core.formatting import format_money, format_until_reset
from rotator.core.keys.model import (
    find_invalid_reason,
    get_limit_period_end,
    get_limit_period_start,
)
from rotator.core.ledger import edits
from rotator.core.ledger.model import LimitWarning
from rotator.core.model.actions import Finding, NeedKeyLookup, Plan, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.limits import (
    Budget,
    build_served_key_budget,
    get_effective_budget,
    get_observed_served_key,
    has_configured_limit,
)
from rotator.core.spending.usage import Allowance
from rotator.core.target import LimitReset

WARNING_THRESHOLDS_PERCENT = (50, 75, 90, 100)
"""Percent of a limit. If several are passed at once, only the highest is worth a warning."""

_CLEAR_WARNING = edits.SetFields("warning_over", {"warned": None})


@dataclass(frozen=True, slots=True)
class BudgetUsage:
    """What a target spends, and how near it is to its limit.

    Attributes:
        spent_this_month: in this month, in US dollars of OpenRouter's credits, as the books say.
        spent_against_limit: what counts against its limit since that last started again.
        limit: in US dollars, None for none.
        reset: how often that resets, None for never.
        remaining: what the served key can still spend until then: infinite without a limit, 0 if it is off.
        resets_at: when the limit resets next, None for never.
        uncounted_byok: BYOK spending since the last reset that the limit does not count.
        is_exhausted: whether the limit is reached, which it can be with less than a cent left.
    """

    spent_this_month: float = 0.0
    spent_against_limit: float = 0.0
    limit: float | None = None
    reset: LimitReset | None = None
    remaining: float = inf
    resets_at: datetime | None = None
    uncounted_byok: float = 0.0
    is_exhausted: bool = False

    @property
    def spent_fraction(self) -> float:
        """How much of the limit is spent: 1.0 is all of it, 0.0 also means no limit."""
        return (
            max(self.spent_against_limit / self.limit, float(self.is_exhausted))
            if self.limit
            else 0.0
        )

    @property
    def allowance(self) -> Allowance | None:
        """What the customer may see of the limit, or None if there is no limit."""
        return (
            None
            if self.limit is None
            else Allowance(self.spent_against_limit, self.limit, self.resets_at)
        )


def compute_budget_usage(snapshot: Snapshot) -> BudgetUsage:
    """Return what a target spends, as the listing in the snapshot shows it."""
    listing, budget = snapshot.listing, get_effective_budget(snapshot)
    assert listing is not None
    served = snapshot.ledger.served
    key = listing.keys.get(served.hash) if served is not None else None
    left = 0.0 if find_invalid_reason(key, snapshot.earliest_now) is not None else inf
    if key is not None and key.limit is not None:
        left = min(left, max(0.0, key.limit_remaining or 0.0))
    if budget is None or budget.limit_amount == inf:
        return BudgetUsage(remaining=left)
    left = min(left, max(0.0, budget.limit_amount - budget.total_spent))
    reset = budget.limit.reset
    ends = get_limit_period_end(reset, snapshot.earliest_now)
    byok, is_spent = budget.uncounted_byok, budget.is_exhausted()
    return BudgetUsage(
        0.0, budget.total_spent, budget.limit_amount, reset, left, ends, byok, is_spent
    )


def describe_exhausted_limit(snapshot: Snapshot) -> str:
    """Say until when calls are refused because the target has spent its limit; "" if it has not."""
    budget, now = get_effective_budget(snapshot), snapshot.earliest_now
    if budget is None or not budget.is_exhausted():
        return ""
    refused = format_until_reset(get_limit_period_end(budget.limit.reset, now))
    return f"has spent {format_money(budget.total_spent)} of {format_money(budget.limit_amount)}: refused {refused}"


def get_current_period_start(snapshot: Snapshot, reset: LimitReset | None) -> datetime | None:
    """Return when a limit last reset, or None for a lifetime limit."""
    return get_limit_period_start(reset, snapshot.earliest_now) if reset is not None else None


def is_warning_current(snapshot: Snapshot, warning: LimitWarning) -> bool:
    """Return whether a warning is about the current period and, if one is configured, the current limit."""
    if has_configured_limit(snapshot) and warning.limit != snapshot.target.key.limit:
        return False
    return warning.since == get_current_period_start(snapshot, warning.reset)


def plan_limit_warning(snapshot: Snapshot) -> Plan | None:
    """Plan a warning if the target has spent a higher share of its limit than the last one said."""
    if snapshot.listing is None or snapshot.request is not None or not snapshot.may_read_values:
        return None  # `status` shows what else there is
    previous, warning = snapshot.ledger.warned, _build_observed_warning(snapshot)
    if previous is not None and _is_warning_outdated(snapshot, previous):
        # The listing may be older than the warning, which another process may have recorded.
        served = snapshot.served
        if served is not None and served.hash not in snapshot.lookups:
            return Plan(Reason.LIMIT_DIFFERS, needs=(NeedKeyLookup(served.hash),))
        return Plan(Reason.LIMIT_DIFFERS, UpdateLedger(_CLEAR_WARNING))
    if warning is None or (previous is not None and _covers_warning(previous, warning)):
        return None
    return Plan(Reason.LIMIT_NEAR, UpdateLedger(edits.RecordLimitWarning(warning)))


def _build_observed_warning(snapshot: Snapshot) -> LimitWarning | None:
    """Return the warning for the highest share that the observed spending has reached, if any."""
    budget = get_effective_budget(snapshot)
    # A configured limit of 0 is deliberate. A key's own may be what is left of a lifetime limit.
    if budget is None or (budget.limit_amount == 0 and has_configured_limit(snapshot)):
        return None
    reached = budget.limit_amount if budget.is_exhausted() else budget.total_spent
    passed = [
        share
        for share in WARNING_THRESHOLDS_PERCENT
        if reached * 100 >= budget.limit_amount * share
    ]
    if not passed:
        return None
    reset = budget.limit.reset
    spent = round(budget.total_spent, 2)
    return LimitWarning(
        max(passed), spent, budget.limit_amount, reset, get_current_period_start(snapshot, reset)
    )


def _covers_warning(warning: LimitWarning, other: LimitWarning) -> bool:
    """Return whether a warning is about the same limit and period as another, and at least as high."""
    same_limit = (warning.since, warning.limit) == (other.since, other.limit)
    return same_limit and warning.share >= other.share


def _is_warning_outdated(snapshot: Snapshot, warning: LimitWarning) -> bool:
    """Return whether the served key contradicts a current warning about its own limit.

    That happens when the limit is changed in OpenRouter's console, or when a new key is served, because
    only a configured limit is shared across a rotation.
    """
    if has_configured_limit(snapshot) or get_observed_served_key(snapshot) is None:
        return False
    observed = _build_observed_warning(snapshot)
    return is_warning_current(snapshot, warning) and (
        observed is None or not _covers_warning(observed, warning)
    )


def get_current_warning(snapshot: Snapshot) -> LimitWarning | None:
    """Return the last warning if the limit is still the same, and has not started again."""
    ledger = snapshot.observed_ledger.ledger
    warning = ledger.warned if ledger is not None else None
    if (
        warning is None
        or not snapshot.target.is_configured
        or not is_warning_current(snapshot, warning)
    ):
        return None
    return None if _is_warning_outdated(snapshot, warning) else warning


def check_limit_exhausted(snapshot: Snapshot) -> Finding | None:
    """Report that requests are rejected because a limit is reached.

    The served key's own figures count even before a warning is recorded. The recorded warning counts
    too, because most passes of a daemon do not look the key up.
    """
    ledger = snapshot.observed_ledger.ledger
    if (
        ledger is None
        or ledger.served is None
        or ledger.paused
        or not snapshot.target.is_configured
    ):
        return None
    is_configured = has_configured_limit(snapshot)
    source = "" if is_configured else " The limit is set on the key at OpenRouter."
    warning = get_current_warning(snapshot)
    if warning is not None and warning.share >= WARNING_THRESHOLDS_PERCENT[-1]:
        return _build_limit_reached_finding(snapshot, warning.limit, warning.reset, source)
    for budget in (get_effective_budget(snapshot), build_served_key_budget(snapshot)):
        if budget is not None and _rejects_requests(snapshot, budget):
            return _build_limit_reached_finding(
                snapshot, budget.limit_amount, budget.limit.reset, source
            )
        source = " The key has this limit at OpenRouter, and the configured limit is higher."
    return None


def _rejects_requests(snapshot: Snapshot, budget: Budget) -> bool:
    # Without a lookup, the figures are old and the period is a guess. A limit of 0 needs neither.
    return budget.is_exhausted() and (
        budget.limit_amount == 0 or get_observed_served_key(snapshot) is not None
    )


def _build_limit_reached_finding(
    snapshot: Snapshot, limit: float, reset: LimitReset | None, source: str
) -> Finding:
    resets_at = get_limit_period_end(reset, snapshot.earliest_now) if limit else None
    detail = f"{format_money(limit)} limit reached. Requests are rejected {format_until_reset(resets_at)}.{source}"
    return Finding(Reason.LIMIT_SPENT, detail)
