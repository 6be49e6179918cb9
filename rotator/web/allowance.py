"""The part of an ``/allowances`` response that has a target's spending and limit."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import Any

from rotator.core.formatting import format_timestamp
from rotator.core.spending.thresholds import BudgetUsage, compute_budget_usage
from rotator.daemon.controller.state import DaemonState


def describe_allowance(state: DaemonState, name: str) -> dict[str, Any] | None:
    """Return the fields for a target's most recent figures, or None if there are no figures."""
    usage = state.budget_usage.get(name)
    observed_at = state.budget_usage_at
    if (reconciled := _find_reconciled_usage(state, name)) is not None and (
        usage is None or observed_at is None or reconciled[1] >= observed_at
    ):
        usage, observed_at = reconciled
    if usage is None or observed_at is None:
        return None
    unlimited = {"spent": round(usage.spent_this_month, 6), "limit": None, "until": None}
    allowance = usage.allowance.to_json() if usage.allowance is not None else unlimited
    return {
        "at": format_timestamp(observed_at),
        **allowance,
        "lifetime_spent": usage.lifetime_spent,
    }


def _find_reconciled_usage(state: DaemonState, name: str) -> tuple[BudgetUsage, datetime] | None:
    """Return the figures of the last reconcile and their time, if it observed all of the keys."""
    report = state.registry.report(name)
    if report is None or report.snapshot is None or state.context is None:
        return None
    snapshot = report.snapshot
    if not (snapshot.target.is_configured and snapshot.served and snapshot.are_all_keys_observed()):
        return None
    # The month's total includes deleted keys, so it comes from the key listings.
    spent = 0.0
    if (listed := state.budget_usage.get(name)) is not None:
        spent = listed.spent_this_month
    elif (recorded := state.context.fleet.usage.latest) is not None:
        spent = recorded.get_target_spending(name).credits.monthly or 0.0
    observed_at = report.finished_at if snapshot.listing is None else snapshot.listing.started_at
    return replace(compute_budget_usage(snapshot), spent_this_month=spent), observed_at
