"""Warnings that a target is approaching its limit, given once per threshold and period.

The ledger records the last warning, so that neither a restart nor a cron job repeats it. Thresholds
are shares of the limit in force. The stored record still has the configured amount, because a
warning about any other amount would be discarded and then sent again.
"""

from datetime import datetime
from math import inf

from rotator.core.keys.model import get_limit_period_start
from rotator.core.ledger import edits
from rotator.core.ledger.model import LimitWarning
from rotator.core.model.actions import NeedKeyLookup, Plan, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.budget import is_clearly_lower, resolve_limit
from rotator.core.spending.target_budgets import (
    build_reported_budget,
    find_shared_console_limit,
    has_configured_limit,
)
from rotator.core.spending.thresholds import find_crossed_threshold
from rotator.core.target import LimitReset

_CLEAR_WARNING = edits.SetFields("warning_over", {"limit_warning": None})


def get_current_period_start(snapshot: Snapshot, reset: LimitReset | None) -> datetime | None:
    """Return when a limit last reset, or None for a lifetime limit."""
    return get_limit_period_start(reset, snapshot.earliest_now) if reset is not None else None


def is_warning_current(snapshot: Snapshot, warning: LimitWarning) -> bool:
    """Return whether a warning is about the current period, and the configured limit if any."""
    if has_configured_limit(snapshot) and warning.limit != snapshot.target.key.limit:
        return False
    return warning.since == get_current_period_start(snapshot, warning.reset)


def has_period_changed(snapshot: Snapshot, warning: LimitWarning) -> bool:
    """Return whether the limit has another period now. That is unknown without the served key."""
    key = snapshot.find_served_key()
    if key is None or not key.limits_known:
        return False
    if has_configured_limit(snapshot):
        return warning.reset != resolve_limit(snapshot.target.key, key).reset
    return warning.reset != key.limit_reset


def plan_limit_warning(snapshot: Snapshot) -> Plan | None:
    """Plan to record a warning for a newly crossed threshold, or to clear an outdated warning.

    Before it clears a warning, the plan requests a lookup of the served key. Returns None if there
    is nothing to record, without a key listing, during an operator's request, and for a read-only
    command.
    """
    if snapshot.listing is None or snapshot.request is not None or not snapshot.may_read_values:
        return None  # a pending warning must not hide what else `status` has to show
    served = snapshot.served
    previous, warning = snapshot.ledger.limit_warning, _build_observed_warning(snapshot)
    if previous is not None and _is_warning_outdated(snapshot, previous):
        # Look the key up again before clearing the warning: another process may have recorded the
        # warning after this listing was fetched.
        if served is not None and served.hash not in snapshot.lookups:
            return Plan(Reason.LIMIT_DIFFERS, needs=(NeedKeyLookup(served.hash),))
        return Plan(Reason.LIMIT_DIFFERS, UpdateLedger(_CLEAR_WARNING))
    if warning is None or (previous is not None and _covers_warning(previous, warning)):
        return None
    if snapshot.target.inherits_remainder and served and served.hash not in snapshot.lookups:
        # Another process may have raised an advance since the listing.
        return Plan(Reason.LIMIT_NEAR, needs=(NeedKeyLookup(served.hash),))
    return Plan(Reason.LIMIT_NEAR, UpdateLedger(edits.RecordLimitWarning(warning)))


def _build_observed_warning(snapshot: Snapshot) -> LimitWarning | None:
    """Return the warning for the highest threshold that observed spending has reached, if any.

    An exhausted budget counts as 100%. A configured limit of 0 gives no warning.
    """
    budget = build_reported_budget(snapshot)
    configured = snapshot.target.key.limit if has_configured_limit(snapshot) else None
    # A configured limit of 0 is deliberate and needs no warning. A key's own limit of 0 does,
    # because it may be what is left of a lifetime limit. A ledger cannot store an infinite amount.
    if budget is None or configured in (0, inf):
        return None
    share = find_crossed_threshold(
        budget.total_spent, budget.limit_amount, is_exhausted=budget.is_exhausted()
    )
    if not share:
        return None
    reset = budget.limit.reset
    spent = round(budget.total_spent, 2)
    limit = configured or budget.limit_amount
    return LimitWarning(share, spent, limit, reset, get_current_period_start(snapshot, reset))


def get_warned_limit(snapshot: Snapshot, warning: LimitWarning) -> float:
    """Return the limit in force, of which a current warning has reached a share."""
    if snapshot.find_served_key() is not None and (budget := build_reported_budget(snapshot)):
        return budget.limit_amount
    has_stopped_early = warning.share == 100 and is_clearly_lower(warning.spent, warning.limit)
    return warning.spent if has_stopped_early else warning.limit


def _covers_warning(warning: LimitWarning, other: LimitWarning) -> bool:
    """Return whether `warning` has the limit and period of `other`, and is at least as high."""
    # A day, a week and a month can start at the same time.
    same_period = (warning.reset, warning.since) == (other.reset, other.since)
    return same_period and warning.limit == other.limit and warning.share >= other.share


def _is_warning_outdated(snapshot: Snapshot, warning: LimitWarning) -> bool:
    """Return whether the served key contradicts a current warning about its own limit.

    That happens when the key's limit is changed, or when a new key is served that does not share
    the limit. A new period ends a warning about any limit.
    """
    if snapshot.find_served_key() is None or not is_warning_current(snapshot, warning):
        return False
    if has_period_changed(snapshot, warning):
        return True
    shared = find_shared_console_limit(snapshot)
    is_same_limit = shared.amount == warning.limit if shared else has_configured_limit(snapshot)
    if is_same_limit and not _may_concern_exempt_key(snapshot, warning):
        # By the recorded spending, so that an older or partial observation withdraws no warning.
        threshold = get_warned_limit(snapshot, warning) * warning.share / 100
        if warning.spent + 0.01 >= threshold:
            return False
    observed = _build_observed_warning(snapshot)
    return observed is None or not _covers_warning(observed, warning)


def _may_concern_exempt_key(snapshot: Snapshot, warning: LimitWarning) -> bool:
    """Return whether a complete observation may refute a warning about a replaced key's own limit.

    If that limit equals the configured one, the record cannot tell them apart.
    """
    return snapshot.are_all_keys_observed() and any(
        key.is_limit_exempt and (warning.since is None or key.since >= warning.since)
        for key in (*snapshot.ledger.retiring, *snapshot.ledger.deleted)
    )


def get_current_warning(snapshot: Snapshot) -> LimitWarning | None:
    """Return the recorded warning, unless the limit has changed or reset since.

    The result is also None if the target is no longer configured, or if the served key's own
    figures contradict the warning.
    """
    ledger = snapshot.observed_ledger.ledger
    warning = ledger.limit_warning if ledger is not None else None
    if (
        warning is None
        or not snapshot.target.is_configured
        or not is_warning_current(snapshot, warning)
    ):
        return None
    return None if _is_warning_outdated(snapshot, warning) else warning
