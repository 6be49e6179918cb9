"""The status page's spending panel: the top spenders, and how close they are to their limits."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from heapq import nlargest

from rotator.core.formatting import format_money, format_target_count
from rotator.core.reasons import Severity
from rotator.core.spending.thresholds import BudgetUsage

MAX_SPENDERS = 8
"""The maximum number of targets in the panel."""

_NEAR_LIMIT_FRACTION = 0.9
_PERIOD_LABELS = {
    "daily": "today",
    "weekly": "this week",
    "monthly": "this month",
    None: "lifetime",
}


@dataclass(frozen=True, slots=True)
class SpenderRow:
    """One target in the spending panel.

    Attributes:
        name: the target's name.
        severity: how close the target is to its limit, which determines the bar's color.
        width: the bar's width, which is the percentage of the limit that is spent.
        text: the amounts spent and the limit.
    """

    name: str
    severity: Severity
    width: float
    text: str


@dataclass(frozen=True, slots=True)
class SpendingPanel:
    """The top spenders, and a summary of all targets' spending."""

    top: list[SpenderRow]
    text: str


def build_spending_panel(usage_by_target: Mapping[str, BudgetUsage]) -> SpendingPanel | None:
    """Build the spending panel, or return None if no target has any spending to show."""
    spending = {
        name: usage
        for name, usage in usage_by_target.items()
        if usage.spent_this_month or usage.spent_against_limit or usage.uncounted_byok
    }
    if not spending:
        return None
    top = nlargest(
        MAX_SPENDERS,
        spending.items(),
        key=lambda item: (item[1].spent_this_month + item[1].uncounted_byok, item[0]),
    )
    near_limit_count = sum(
        usage.spent_fraction >= _NEAR_LIMIT_FRACTION for usage in usage_by_target.values()
    )
    total = format_money(sum(usage.spent_this_month for usage in usage_by_target.values()))
    text = f"{total} this month by {format_target_count(len(spending))}."
    if near_limit_count:
        verb = "has" if near_limit_count == 1 else "have"
        text += f" {format_target_count(near_limit_count).capitalize()} {verb} spent 90% of a limit or more."
    return SpendingPanel([_build_spender_row(name, usage) for name, usage in top], text)


def _build_spender_row(name: str, usage: BudgetUsage) -> SpenderRow:
    """Return one target's row. Its severity and bar width show how much of the limit is spent."""
    if usage.limit is None:
        return SpenderRow(
            name, Severity.OK, 0.0, f"{format_money(usage.spent_this_month)} this month, no limit"
        )
    severity = (
        Severity.ERROR
        if usage.spent_fraction >= 1
        else Severity.WARNING
        if usage.spent_fraction >= _NEAR_LIMIT_FRACTION
        else Severity.OK
    )
    text = f"{format_money(usage.spent_against_limit)} of {format_money(usage.limit)} {_PERIOD_LABELS[usage.reset]}"
    if usage.reset != "monthly":
        text = f"{format_money(usage.spent_this_month)} this month, {text}"
    if usage.uncounted_byok:
        text += f", and {format_money(usage.uncounted_byok)} through BYOK, which the limit does not count"
    return SpenderRow(name, severity, round(100 * min(1.0, usage.spent_fraction), 2), text)
