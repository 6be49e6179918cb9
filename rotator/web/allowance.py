"""The part of an ``/allowances`` response that has a target's spending and limit."""

from copy import replace
from datetime import datetime
from typing import Any

from rotator.core.formatting import format_timestamp
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.daemon.controller.state import DaemonState


def find_latest_usage(state: DaemonState, name: str) -> tuple[BudgetUsage, datetime] | None:
    """Return a target's most recent figures and their time, or None if there are no figures."""
    usage = state.budget_usage.get(name)
    observed_at = state.budget_usage_at
    if (reconciled := _find_reconciled_usage(state, name)) is not None and (
        usage is None or observed_at is None or reconciled[1] >= observed_at
    ):
        return reconciled
    return None if usage is None or observed_at is None else (usage, observed_at)


def describe_allowance(state: DaemonState, name: str) -> dict[str, Any] | None:
    """Return the fields for a target's most recent figures, or None if there are no figures."""
    if (latest := find_latest_usage(state, name)) is None:
        return None
    usage, observed_at = latest
    unlimited = {"spent": round(usage.spent_this_month, 6), "limit": None, "until": None}
    allowance = usage.allowance.to_json() if usage.allowance is not None else unlimited
    return {
        "at": format_timestamp(observed_at),
        **allowance,
        "lifetime_spent": usage.lifetime_spent,
    }


def _find_reconciled_usage(state: DaemonState, name: str) -> tuple[BudgetUsage, datetime] | None:
    """Return the figures that a reconcile last observed, with the month's total, and their time."""
    reconciled = state.registry.find_usage(name)
    if reconciled is None or state.context is None:
        return None
    usage, observed_at = reconciled
    # The month's total includes deleted keys, so it comes from the key listings.
    spent = 0.0
    if (listed := state.budget_usage.get(name)) is not None:
        spent = listed.spent_this_month
    elif (recorded := state.context.fleet.usage.latest) is not None:
        spent = recorded.get_target_spending(name).credits.monthly or 0.0
    return replace(usage, spent_this_month=spent), observed_at
