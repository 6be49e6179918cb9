"""Shows a spent budget in the status of each target that it stops.

The monitors find these budgets after the reconciles, and notify once for each budget. So only views
apply this, and never the alerts about a target.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime

from rotator.core.model.actions import Finding
from rotator.core.monitoring.account_problems import AccountProblem
from rotator.core.planner.outages import OutageKind, TargetOutage
from rotator.core.planner.status import TargetStatus
from rotator.core.reasons import Reason


def mark_spent_budget(
    status: TargetStatus, problems: Iterable[AccountProblem], now: datetime
) -> TargetStatus:
    """Return the status with a finding, and an application's outage, if a problem stops the target."""
    target = status.target
    if not any(target.name in problem.stopped_targets for problem in problems):
        return status
    finding = Finding(Reason.BUDGET_SPENT, "Raise that budget at OpenRouter.")
    impact = "The served key's requests are rejected until the budget resets or is raised."
    status = replace(status, findings=(*status.findings, finding), consumer_impact=impact)
    if not target.is_customer and target.key.is_spent_limit_outage:
        outage = TargetOutage(OutageKind.BUDGET_SPENT, Reason.BUDGET_SPENT)
        status = replace(status, outages=(*status.outages, outage))
    return status.with_current_time(now)
