"""Converts the account's problems to and from the forms that earlier releases exported."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import date
from typing import NamedTuple

from rotator.core.keys.model import IssuedKey
from rotator.core.model.account_problems import AccountProblem, AccountReport, ProblemKind
from rotator.core.model.alerts import AlertSet
from rotator.core.model.credential_expiry import report_management_key
from rotator.core.model.health import Evidence
from rotator.core.spending.credit import CreditBalance
from rotator.daemon.controller.state import DaemonState
from rotator.engine.context import Context


class _Anomaly(NamedTuple):
    name: str
    key: IssuedKey | None
    since: date
    summary: str
    advice: str
    text: str


def update_released_attributes(state: DaemonState) -> None:
    def get(*monitors: str) -> AccountReport:
        return AccountReport.combine(filter(None, map(state.monitor_reports.get, monitors)))

    state.key_alerts = get("key limits", "exempt keys").build_alerts()
    state.expiry_alerts = get("credentials").build_alerts()
    rule = get("rule")
    state.key_rule_alerts = rule.build_alerts()
    state.key_rule_error = "".join(
        problem.summary for problem in rule.problems if problem.kind is ProblemKind.RULE_FAILED
    )
    state.disabled_keys = tuple(
        (problem.key.name, problem.summary) for problem in rule.problems if problem.key is not None
    )
    anomalies = tuple(map(_convert_anomaly, get("spending").problems))
    state.anomaly_alerts = anomalies
    state.spend_anomalies = {found.name: found.text for found in anomalies if found.key is None}


def _convert_anomaly(problem: AccountProblem) -> _Anomaly:
    assert problem.alert is not None
    name = problem.alert.subject.rpartition(" ")[2]
    since = date.fromisoformat(problem.alert.name)
    advice = problem.add_advice("")
    return _Anomaly(name, problem.key, since, problem.summary, advice, problem.summary + advice)


def build_released_report(
    context: Context,
    evidence: Evidence,
    credit: CreditBalance | None,
    runaways: Mapping[str, str],
    key_alerts: Mapping[str, AlertSet],
) -> AccountReport:
    """Return the report that the released arguments of `notify_run_result` stand for."""
    now = context.clock.now()
    anomalies = {
        f"*anomaly {name}": AlertSet(now, {str(now.date()): f"{name}: {text}"})
        for name, text in runaways.items()
    }
    reports = [AccountReport(checked={**key_alerts, **anomalies})]
    error = context.rate_limiter.blocked_reason()
    if error is not None or (evidence.listing is not None and evidence.listing.error is None):
        reports.append(report_management_key(error or "", now))
    return AccountReport.combine([*reports, credit.report()] if credit is not None else reports)
