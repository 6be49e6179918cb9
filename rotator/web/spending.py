"""What the status page says of spending: the top spenders, and how near they are to their limits."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from heapq import nlargest

from rotator.core.formatting import format_money, format_target_count
from rotator.core.reasons import Severity
from rotator.core.spending.thresholds import BudgetUsage

MAX_SPENDERS = 8
"""How many spenders are shown, however many targets there are."""

_NEAR_LIMIT_FRACTION = 0.9
_PERIOD_LABELS = {"daily": "today", "weekly": "this week", "monthly": "this month", None: "in all"}


@dataclass(frozen=True, slots=True)
class SpenderRow:
    """One target.

    Attributes:
        name: the target's.
        severity: how near it is to its limit.
        width: of its bar in percent: the share of its limit that is spent.
        text: the amounts in words.
    """

    name: str
    severity: Severity
    width: float
    text: str


@dataclass(frozen=True, slots=True)
class SpendingPanel:
    """The top spenders, and all targets in a sentence."""

    top: list[SpenderRow]
    text: str


def build_spending_panel(uses: Mapping[str, BudgetUsage]) -> SpendingPanel | None:
    """Return what targets spend, or None if nobody spent anything this month."""
    spending = {
        name: use
        for name, use in uses.items()
        if use.spent_this_month or use.spent_against_limit or use.uncounted_byok
    }
    if not spending:
        return None
    top = nlargest(
        MAX_SPENDERS,
        spending.items(),
        key=lambda each: (each[1].spent_this_month + each[1].uncounted_byok, each[0]),
    )
    near = sum(use.spent_fraction >= _NEAR_LIMIT_FRACTION for use in uses.values())
    total = format_money(sum(use.spent_this_month for use in uses.values()))
    text = f"{total} this month by {format_target_count(len(spending))}."
    if near:
        have = "has" if near == 1 else "have"
        text += f" {format_target_count(near).capitalize()} {have} spent 90 % of a limit or more."
    return SpendingPanel([_build_spender_row(name, use) for name, use in top], text)


def _build_spender_row(name: str, use: BudgetUsage) -> SpenderRow:
    if use.limit is None:
        return SpenderRow(
            name, Severity.OK, 0.0, f"{format_money(use.spent_this_month)} this month, no limit"
        )
    tone = (
        Severity.ERROR
        if use.spent_fraction >= 1
        else Severity.WARNING
        if use.spent_fraction >= _NEAR_LIMIT_FRACTION
        else Severity.OK
    )
    text = f"{format_money(use.spent_against_limit)} of {format_money(use.limit)} {_PERIOD_LABELS[use.reset]}"
    if use.reset != "monthly":
        text = f"{format_money(use.spent_this_month)} this month, {text}"
    if use.uncounted_byok:
        text += (
            f", and {format_money(use.uncounted_byok)} through BYOK, which the limit does not count"
        )
    return SpenderRow(name, tone, round(100 * min(1.0, use.spent_fraction), 2), text)
