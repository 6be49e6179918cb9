"""Alerts for low or exhausted account credits, and for spend anomalies."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from math import inf

import pytest

from rotator.core.keys.model import SpendCounters, get_limit_period_start
from rotator.core.ledger.model import SpendingReading
from rotator.core.planner.plan import plan_target
from rotator.core.spending.anomalies import find_spend_anomalies
from rotator.core.spending.usage import PeriodUsage, SpendAmount, UsageSnapshot, format_period_name
from rotator.core.target import KeySettings
from rotator.daemon.alerts import collect_target_alerts
from rotator.engine.reconcile import ReconcileReport
from rotator.engine.spend_monitor import poll_credit, poll_spend_anomalies
from rotator.events import AccountCredit, TargetAttention
from rotator.web.summary import collect_notices
from tests.integration.daemon.harness import running
from tests.support.stand import Stand, eventually
from tests.unit.core.builders import NOW, snapshot
from tests.unit.engine.harness import EngineHarness, target

MONDAY = datetime(2026, 12, 7, tzinfo=UTC)
NO_SPENDING = SpendCounters(0.0, 0.0, 0.0, 0.0)


def usage_snapshot(at: datetime, weekly: float) -> UsageSnapshot:
    return UsageSnapshot(
        at,
        {
            "billing": SpendingReading(
                at, SpendCounters(900.0, weekly=weekly, monthly=weekly), NO_SPENDING
            )
        },
    )


@pytest.mark.parametrize(
    ("day", "today", "week", "month", "last_month", "runs_away"),
    [
        (15, 300.0, 304.0, 356.0, None, True),
        (15, 300.0, 304.0, 1700.0, None, False),
        (15, 19.0, 19.0, 19.0, None, False),
        (1, 300.0, 304.0, 300.0, 120.0, True),
        (1, 300.0, 304.0, 300.0, 3000.0, False),
        (2, 300.0, 308.0, 304.0, None, True),  # in rotator's first month
        (22, 25.0, 50.0, 50.0, None, False),  # a target that was added yesterday
    ],
)
def test_a_spend_anomaly_is_distinguished_from_high_regular_spending(
    day: int, today: float, week: float, month: float, last_month: float | None, runs_away: bool
) -> None:
    at, spent = datetime(2026, 12, day, 4, tzinfo=UTC), SpendCounters(5000.0, today, week, month)
    before = last_month and PeriodUsage(at, at, {"billing": SpendAmount(last_month)})
    anomalies = {"billing": "has spent $300 today, compared with a usual $4 a day"}
    for bought, own_provider in ((spent, NO_SPENDING), (NO_SPENDING, spent)):
        usage = UsageSnapshot(at, {"billing": SpendingReading(at, bought, own_provider)})
        assert find_spend_anomalies(usage, before or None) == (anomalies if runs_away else {})


def test_a_spend_anomaly_is_reported_only_for_a_target_without_a_limit() -> None:
    for limit, expected_alerts in ((None, {"runaway"}), (inf, {"runaway"}), (90.0, set[str]())):
        harness, observed = (
            EngineHarness((target("billing", key=KeySettings(limit=limit)),)),
            snapshot(),
        )
        harness.clock.advance(timedelta(days=10))
        at = harness.clock.now()
        spent = SpendingReading(at, SpendCounters(80.0, 80.0, 80.0, 80.0), NO_SPENDING)
        harness.context.fleet.usage.store(UsageSnapshot(at, {"billing": spent}))
        wild = [poll_spend_anomalies(harness.context) for _ in range(2)][-1]
        reports = {
            "billing": ReconcileReport(observed.target, NOW, plan_target(observed), observed)
        }
        assert [
            {*alert_set.alerts} for _, alert_set in collect_target_alerts(reports, None, wild)
        ] == [expected_alerts]
        events = harness.trail.events(TargetAttention.name)
        details = [event.detail for event in events if isinstance(event, TargetAttention)]
        assert details == [*wild.values()], "`history` has it, once"


@pytest.mark.parametrize(
    ("configured", "on_key", "byok", "is_reported"),
    [
        (None, False, 80.0, True),
        (False, True, 80.0, True),
        (None, True, 80.0, False),
        (True, False, 80.0, False),
        (None, False, 5.0, False),
    ],
)
def test_byok_spending_that_a_limit_excludes_can_be_a_spend_anomaly(
    configured, on_key, byok, is_reported
):
    harness = EngineHarness((target(key=KeySettings(limit=90.0, include_byok_in_limit=on_key)),))
    harness.run()
    harness.targets = (target(key=KeySettings(limit=90.0, include_byok_in_limit=configured)),)
    at = harness.clock.now() + timedelta(days=10)
    spent = SpendingReading(
        at, SpendCounters(80.0, 80.0, 80.0, 80.0), SpendCounters(byok, byok, byok, byok)
    )
    harness.context.fleet.usage.store(UsageSnapshot(at, {"app": spent}))
    anomalies = poll_spend_anomalies(harness.context)
    assert [*anomalies] == (["app"] if is_reported else [])
    assert all("`include_byok_in_limit = true`" in text for text in anomalies.values())


@pytest.mark.usefixtures("fixed_date")
def test_status_reports_a_spend_anomaly_without_notifications_configured(stand: Stand) -> None:
    stand.call("run", "--once")
    assert "It has no `limit`" not in stand.call("status").output
    now = stand.times()
    month = format_period_name(
        "monthly", get_limit_period_start("monthly", now) - timedelta(days=1)
    )
    nothing = PeriodUsage(now, now, {}, SpendAmount()).to_json()
    stand.sandbox.vault.write(f"rotator/spend/{month}", nothing)
    stand.sandbox.account.spend(stand.served(), 870.0)
    expected = "billing-api has spent $870 today, compared with a usual $0 a day. It has no `limit`"
    assert expected in stand.call("status").output
    stand.call("run", "--once")
    assert expected.partition(" ")[2] in stand.call("history", "billing-api").output


def test_low_credits_are_audited_once_and_exhausted_credits_again() -> None:
    harness = EngineHarness()
    harness.context.fleet.usage.store(usage_snapshot(harness.clock.now(), 140.0))
    notifications = []
    for left in (60.0, 55.0, 0.004, -0.2, 600.0, 60.0):
        harness.account.credit = left
        credit = poll_credit(harness.context)
        assert credit is not None
        notifications.append(
            (list(credit.build_alerts()), len(harness.trail.events(AccountCredit.name)))
        )
    assert notifications == [
        (["ends"], 1),
        (["ends"], 1),
        (["ended"], 2),
        (["ended"], 2),
        ([], 2),
        (["ends"], 3),
    ]
    harness.account.credit = None
    assert poll_credit(harness.context) is None


@pytest.mark.usefixtures("fixed_date")
def test_each_command_reports_exhausted_credits(stand: Stand) -> None:
    assert stand.call("run", "--once").exit_code == 0
    assert stand.document("status")["credit"] == 1000.0
    stand.sandbox.account.total_credits = 5.0
    stand.sandbox.account.spend(stand.served(), 5.0)
    for words in (("status",), ("check",), ("plan",), ("run", "--once")):
        result = stand.call(*words)
        assert result.exit_code == 3, result.output
        assert "credits are exhausted" in result.output
        assert "all requests" not in " ".join(result.output.split()), "free models keep working"
    with running(stand) as daemon:
        eventually(lambda: daemon.state.credit, "the daemon asked for the credit")
        (notice,) = collect_notices(daemon.state, None)
        assert notice.title == "The account's credits are exhausted"
    checks = [check for check in stand.document("check", code=3)["checks"] if not check["ok"]]
    assert [check["name"] for check in checks] == ["credit"]
