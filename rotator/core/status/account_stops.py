"""Shows a spent budget or exhausted credits in the status of each target that they stop.

The monitors find these problems after the reconciles, and notify once for each. So only views apply
this, and never the alerts about a target.
"""

from collections.abc import Iterable
from copy import replace
from datetime import datetime
from functools import lru_cache

from rotator.core.model.actions import Finding
from rotator.core.model.stops import Stop
from rotator.core.monitoring.account_problems import AccountProblem
from rotator.core.reasons import Reason
from rotator.core.status.outages import OutageKind, TargetOutage
from rotator.core.status.target_status import TargetStatus


def mark_account_stops(
    status: TargetStatus, problems: Iterable[AccountProblem], now: datetime
) -> TargetStatus:
    """Return the status with a finding for each problem that stops it, and an application's outage."""
    target = status.target
    findings = [_build_finding(found.stop) for found in problems if found.stops(target.name)]
    if not findings:
        return status
    impact = "The served key's paid requests are rejected."
    status = replace(
        status, findings=(*status.findings, *findings), impact=impact, impact_advice=""
    )
    has_spent_budget = any(finding.reason is Reason.BUDGET_SPENT for finding in findings)
    if has_spent_budget and not target.is_customer and target.key.is_spent_limit_outage:
        outage = TargetOutage(OutageKind.BUDGET_SPENT, Reason.BUDGET_SPENT)
        status = replace(status, outages=(*status.outages, outage))
    return status.with_current_time(now)


@lru_cache  # One budget can stop thousands of customers.
def _build_finding(stop: Stop) -> Finding:
    detail = f"{stop.sentence} Raise that budget at OpenRouter." if stop.amount is not None else ""
    return Finding(stop.reason, detail, stop=stop)
