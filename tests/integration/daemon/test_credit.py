"""Alerts for low or exhausted account credits, and for spend anomalies."""

from datetime import datetime, timedelta
from math import inf

import pytest

from rotator.core.keys.model import SpendCounters, get_limit_period_start
from rotator.core.ledger.model import SpendingReading
from rotator.core.spending.usage import PeriodUsage, SpendAmount, UsageSnapshot, format_period_name
from rotator.core.target import KeySettings
from rotator.engine.anomaly_monitor import poll_spend_anomalies
from rotator.engine.observation.key_listing import list_account_keys
from rotator.engine.spend_monitor import poll_credit
from rotator.events import AccountCredit, TargetAttention
from rotator.web.summary import collect_notices
from tests.support.daemon.harness import running
from tests.support.engine.harness import EngineHarness, target
from tests.support.stand import Stand, eventually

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


def poll_after_spending(harness, byok=0.0):
    """Return the texts of the anomalies after the only target has spent its first $80."""
    harness.clock.advance(timedelta(days=10))
    listing = list_account_keys(harness.context, frozenset())
    at = listing.started_at
    spent = SpendingReading(at, SpendCounters(*[80.0] * 4), SpendCounters(*[byok] * 4))
    harness.context.fleet.usage.store(UsageSnapshot(at, {harness.targets[0].name: spent}))
    polls = [poll_spend_anomalies(harness.context, (), listing, unmanaged=False) for _ in range(2)]
    return [problem.add_advice(problem.summary) for problem in polls[-1]]


@pytest.mark.parametrize("name", ["app", "shop/acme"])
@pytest.mark.parametrize("limit", [None, inf, 90.0])
def test_a_spend_anomaly_is_reported_except_for_a_customer_with_a_limit(name, limit) -> None:
    harness = EngineHarness((target(name, key=KeySettings(limit=limit)),))
    texts = poll_after_spending(harness)
    assert len(texts) == (0 if (name, limit) == ("shop/acme", 90.0) else 1)
    assert [event.detail for event in harness.trail.events(TargetAttention.name)] == texts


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
    (text,) = poll_after_spending(harness, byok)
    assert ("`include_byok_in_limit = true`" in text) == is_reported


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
            (
                [found.alert.name for found in credit.report().problems],
                len(harness.trail.events(AccountCredit.name)),
            )
        )
    assert notifications == [
        (["low"], 1),
        (["low"], 1),
        (["ended"], 2),
        (["ended"], 2),
        ([], 2),
        (["low"], 3),
    ]
    harness.account.credit = None
    assert poll_credit(harness.context) is None


@pytest.mark.slow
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
