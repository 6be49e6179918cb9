"""Warnings that a target nears its limit: once for each share of it, until the limit resets.

The ledger says what was warned of, so that neither a restart nor a cron job repeats it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from math import inf

from rotator.core.formatting import money, until
from rotator.core.keys.model import cause_of_death, window_end, window_start
from rotator.core.ledger import edits
from rotator.core.ledger.model import Warned
from rotator.core.model.actions import Finding, NeedLook, Plan, Record
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.limits import (
    Budget,
    effective_budget,
    has_configured_limit,
    observed_served_key,
    served_key_budget,
)
from rotator.core.spending.usage import Allowance
from rotator.core.target import LimitReset

SHARES = (50, 75, 90, 100)
"""Percent of a limit. If several are passed at once, only the highest is worth a warning."""

_CLEAR_WARNING = edits.Note("warning_over", {"warned": None})


@dataclass(frozen=True, slots=True)
class Use:
    """What a target spends, and how near it is to its limit.

    Attributes:
        month: in this month, in US dollars of OpenRouter's credits, as the books say.
        counted: what counts against its limit since that last started again.
        limit: in US dollars, None for none.
        reset: how often that resets, None for never.
        left: what the served key can still spend until then: infinite without a limit, 0 if it is off.
        until: when the limit resets next, None for never.
        uncounted_byok: BYOK spending since the last reset that the limit does not count.
        is_spent: whether the limit is reached, which it can be with less than a cent left.
    """

    month: float = 0.0
    counted: float = 0.0
    limit: float | None = None
    reset: LimitReset | None = None
    left: float = inf
    until: datetime | None = None
    uncounted_byok: float = 0.0
    is_spent: bool = False

    @property
    def share(self) -> float:
        """How much of the limit is spent: 1.0 is all of it, 0.0 also means no limit."""
        return max(self.counted / self.limit, float(self.is_spent)) if self.limit else 0.0

    @property
    def allowance(self) -> Allowance | None:
        """What the customer may see of the limit, or None if there is no limit."""
        return None if self.limit is None else Allowance(self.counted, self.limit, self.until)


def use_of(snapshot: Snapshot) -> Use:
    """Return what a target spends, as the listing in the snapshot shows it."""
    listing, budget = snapshot.listing, effective_budget(snapshot)
    assert listing is not None
    served = snapshot.ledger.served
    key = listing.keys.get(served.hash) if served is not None else None
    left = 0.0 if cause_of_death(key, snapshot.safe_now) is not None else inf
    if key is not None and key.limit is not None:
        left = min(left, max(0.0, key.limit_remaining or 0.0))
    if budget is None or budget.whole == inf:
        return Use(left=left)
    left = min(left, max(0.0, budget.whole - budget.total))
    reset = budget.limit.reset
    ends = window_end(reset, snapshot.safe_now)
    byok, is_spent = budget.uncounted_byok, budget.is_spent()
    return Use(0.0, budget.total, budget.whole, reset, left, ends, byok, is_spent)


def refusal(snapshot: Snapshot) -> str:
    """Say until when calls are refused because the target has spent its limit; "" if it has not."""
    budget, now = effective_budget(snapshot), snapshot.safe_now
    if budget is None or not budget.is_spent():
        return ""
    refused = until(window_end(budget.limit.reset, now))
    return f"has spent {money(budget.total)} of {money(budget.whole)}: refused {refused}"


def period_start(snapshot: Snapshot, reset: LimitReset | None) -> datetime | None:
    """Return when a limit last reset, or None for a lifetime limit."""
    return window_start(reset, snapshot.safe_now) if reset is not None else None


def is_current(snapshot: Snapshot, warning: Warned) -> bool:
    """Return whether a warning is about the current period and, if one is configured, the current limit."""
    if has_configured_limit(snapshot) and warning.limit != snapshot.target.key.limit:
        return False
    return warning.since == period_start(snapshot, warning.reset)


def plan_warning(snapshot: Snapshot) -> Plan | None:
    """Plan a warning if the target has spent a higher share of its limit than the last one said."""
    if snapshot.listing is None or snapshot.demand is not None or not snapshot.may_read_values:
        return None  # `status` shows what else there is
    previous, warning = snapshot.ledger.warned, _observed_warning(snapshot)
    if previous is not None and _is_disproved(snapshot, previous):
        # The listing may be older than the warning, which another process may have recorded.
        served = snapshot.served
        if served is not None and served.hash not in snapshot.looks:
            return Plan(Reason.LIMIT_DIFFERS, needs=(NeedLook(served.hash),))
        return Plan(Reason.LIMIT_DIFFERS, Record(_CLEAR_WARNING))
    if warning is None or (previous is not None and _covers(previous, warning)):
        return None
    return Plan(Reason.LIMIT_NEAR, Record(edits.Warn(warning)))


def _observed_warning(snapshot: Snapshot) -> Warned | None:
    """Return the warning for the highest share that the observed spending has reached, if any."""
    budget = effective_budget(snapshot)
    # A configured limit of 0 is deliberate. A key's own may be what is left of a lifetime limit.
    if budget is None or (budget.whole == 0 and has_configured_limit(snapshot)):
        return None
    reached = budget.whole if budget.is_spent() else budget.total
    passed = [share for share in SHARES if reached * 100 >= budget.whole * share]
    if not passed:
        return None
    reset = budget.limit.reset
    spent = round(budget.total, 2)
    return Warned(max(passed), spent, budget.whole, reset, period_start(snapshot, reset))


def _covers(warning: Warned, other: Warned) -> bool:
    """Return whether a warning is about the same limit and period as another, and at least as high."""
    same_limit = (warning.since, warning.limit) == (other.since, other.limit)
    return same_limit and warning.share >= other.share


def _is_disproved(snapshot: Snapshot, warning: Warned) -> bool:
    """Return whether the served key contradicts a current warning about its own limit.

    That happens when the limit is changed in OpenRouter's console, or when a new key is served, because
    only a configured limit is shared across a rotation.
    """
    if has_configured_limit(snapshot) or observed_served_key(snapshot) is None:
        return False
    observed = _observed_warning(snapshot)
    return is_current(snapshot, warning) and (observed is None or not _covers(observed, warning))


def current_warning(snapshot: Snapshot) -> Warned | None:
    """Return the last warning if the limit is still the same, and has not started again."""
    ledger = snapshot.stored.ledger
    warning = ledger.warned if ledger is not None else None
    if warning is None or not snapshot.target.configured or not is_current(snapshot, warning):
        return None
    return None if _is_disproved(snapshot, warning) else warning


def limit_is_spent(snapshot: Snapshot) -> Finding | None:
    """Report that requests are rejected because a limit is reached.

    The served key's own figures count even before a warning is recorded. The recorded warning counts
    too, because most passes of a daemon do not look the key up.
    """
    ledger = snapshot.stored.ledger
    if ledger is None or ledger.served is None or ledger.paused or not snapshot.target.configured:
        return None
    is_configured = has_configured_limit(snapshot)
    source = "" if is_configured else " The limit is set on the key at OpenRouter."
    warning = current_warning(snapshot)
    if warning is not None and warning.share >= SHARES[-1]:
        return _limit_reached(snapshot, warning.limit, warning.reset, source)
    for budget in (effective_budget(snapshot), served_key_budget(snapshot)):
        if budget is not None and _rejects_requests(snapshot, budget):
            return _limit_reached(snapshot, budget.whole, budget.limit.reset, source)
        source = " The key has this limit at OpenRouter, and the configured limit is higher."
    return None


def _rejects_requests(snapshot: Snapshot, budget: Budget) -> bool:
    # Without a lookup, the figures are old and the period is a guess. A limit of 0 needs neither.
    return budget.is_spent() and (budget.whole == 0 or observed_served_key(snapshot) is not None)


def _limit_reached(
    snapshot: Snapshot, limit: float, reset: LimitReset | None, source: str
) -> Finding:
    resets_at = window_end(reset, snapshot.safe_now) if limit else None
    detail = f"{money(limit)} limit reached. Requests are rejected {until(resets_at)}.{source}"
    return Finding(Reason.LIMIT_SPENT, detail)
