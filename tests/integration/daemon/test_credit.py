"""People hear in time that the account's credit ends, once, and that it has ended."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from math import inf

import pytest

from rotator.core.keys.model import Spent, window_start
from rotator.core.ledger.model import Spending
from rotator.core.planner.plan import plan
from rotator.core.spending.anomalies import runaways
from rotator.core.spending.credit import Credit, per_day
from rotator.core.spending.usage import Amount, Books, Period, name_of
from rotator.core.target import KeySettings
from rotator.daemon.notifications import looks_at
from rotator.engine.reconcile import Report
from rotator.engine.storage.credit import look_at_credit, look_for_runaways
from rotator.events import AccountCredit, TargetAttention
from rotator.web.summary import notices
from tests.integration.daemon.harness import running
from tests.support.stand import Stand, eventually
from tests.unit.core.builders import NOW, snapshot
from tests.unit.engine.harness import Lab, target

MONDAY = datetime(2026, 12, 7, tzinfo=UTC)
NOTHING = Spent(0.0, 0.0, 0.0, 0.0)


def books(at: datetime, weekly: float) -> Books:
    return Books(
        at, {"billing": Spending(at, Spent(900.0, weekly=weekly, monthly=weekly), NOTHING)}
    )


def spent_last_week(dollars: float) -> Period:
    return Period(MONDAY - timedelta(days=7), MONDAY, {"billing": Amount(dollars)}, Amount())


def test_one_busy_day_is_no_pace() -> None:
    """$2 a day, $20 on one Monday: $68 last for two weeks at least, on each of the next days."""
    for day in range(1, 8):
        pace = per_day(
            books(MONDAY + timedelta(days=day - 0.01), 18.0 + 2 * day), spent_last_week(14)
        )
        assert 4 < pace < 5
        assert not Credit(NOW, 68.0, pace).trouble()
    assert per_day(books(MONDAY + timedelta(minutes=20), 0.1), spent_last_week(14)) < 2.1
    assert per_day(books(MONDAY + timedelta(days=3), 21.0), None) == 3.0


@pytest.mark.parametrize(
    ("day", "today", "week", "month", "last_month", "runs_away"),
    [
        (15, 300.0, 304.0, 356.0, None, True),
        (15, 300.0, 304.0, 1700.0, None, False),
        (15, 19.0, 19.0, 19.0, None, False),
        (1, 300.0, 304.0, 300.0, 120.0, True),
        (1, 300.0, 304.0, 300.0, 3000.0, False),
        (2, 300.0, 308.0, 304.0, None, True),  # in rotator's first month
        (22, 25.0, 50.0, 50.0, None, False),  # a target that began yesterday
    ],
)
def test_a_program_that_runs_away_is_told_from_a_busy_one(
    day: int, today: float, week: float, month: float, last_month: float | None, runs_away: bool
) -> None:
    at, spent = datetime(2026, 12, day, 4, tzinfo=UTC), Spent(5000.0, today, week, month)
    before = last_month and Period(at, at, {"billing": Amount(last_month)})
    told = {"billing": "has spent $300.00 today, and about $4.00 a day before"}
    for bought, own_provider in ((spent, NOTHING), (NOTHING, spent)):
        books = Books(at, {"billing": Spending(at, bought, own_provider)})
        assert runaways(books, before or None) == (told if runs_away else {})


def test_people_hear_of_a_runaway_program_only_if_no_limit_stops_it() -> None:
    for limit, troubles in ((None, {"runaway"}), (inf, {"runaway"}), (90.0, set[str]())):
        lab, seen = Lab((target("billing", key=KeySettings(limit=limit)),)), snapshot()
        lab.clock.advance(timedelta(days=10))
        at = lab.clock.now()
        spent = Spending(at, Spent(80.0, 80.0, 80.0, 80.0), NOTHING)
        lab.context.fleet.usage.store(Books(at, {"billing": spent}))
        wild = [look_for_runaways(lab.context) for _ in range(2)][-1]
        reports = {"billing": Report(seen.target, NOW, plan(seen), seen)}
        assert [{*each.troubles} for _, each in looks_at(reports, None, wild)] == [troubles]
        events = lab.trail.events(TargetAttention.name)
        told = [each.detail for each in events if isinstance(each, TargetAttention)]
        assert told == [*wild.values()], "`history` has it, once"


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
def test_byok_spending_that_a_limit_does_not_count_can_run_away(
    configured, on_key, byok, is_reported
):
    lab = Lab((target(key=KeySettings(limit=90.0, include_byok_in_limit=on_key)),))
    lab.run()
    lab.targets = (target(key=KeySettings(limit=90.0, include_byok_in_limit=configured)),)
    at = lab.clock.now() + timedelta(days=10)
    spent = Spending(at, Spent(80.0, 80.0, 80.0, 80.0), Spent(byok, byok, byok, byok))
    lab.context.fleet.usage.store(Books(at, {"app": spent}))
    found = look_for_runaways(lab.context)
    assert [*found] == (["app"] if is_reported else [])
    assert all("`include_byok_in_limit = true`" in text for text in found.values())


def test_status_names_a_runaway_program_without_a_message(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rotator.engine.usage.is_unsure", lambda _: False)  # around midnight
    stand.call("run", "--once")
    assert "It has no `limit`" not in stand.call("status").output
    now = datetime.now(UTC)
    month = name_of("monthly", window_start("monthly", now) - timedelta(days=1))
    nothing = Period(now, now, {}, Amount()).to_json()
    stand.sandbox.vault.write(f"rotator/spend/{month}", nothing)
    stand.sandbox.account.spend(stand.served(), 870.0)
    told = "billing-api has spent $870.00 today, and about $0.00 a day before. It has no `limit`"
    assert told in stand.call("status").output
    stand.call("run", "--once")
    assert told.partition(" ")[2] in stand.call("history", "billing-api").output


def test_the_end_is_told_once_and_again_when_it_has_come() -> None:
    lab = Lab()
    lab.context.fleet.usage.store(books(lab.clock.now(), 140.0))
    told = []
    for left in (60.0, 55.0, 0.004, -0.2, 600.0, 60.0):
        lab.account.credit = left
        seen = look_at_credit(lab.context)
        assert seen is not None
        told.append((list(seen.trouble()), len(lab.trail.events(AccountCredit.name))))
    assert told == [
        (["ends"], 1),
        (["ends"], 1),
        (["ended"], 2),
        (["ended"], 2),
        ([], 2),
        (["ends"], 3),
    ]
    lab.account.credit = None
    assert look_at_credit(lab.context) is None


def test_each_command_says_that_the_credit_has_ended(stand: Stand) -> None:
    assert stand.call("run", "--once").exit_code == 0
    assert stand.document("status")["credit"] == 1000.0
    stand.sandbox.account.total_credits = 5.0
    stand.sandbox.account.spend(stand.served(), 5.0)
    for words in (("status",), ("check",), ("plan",), ("run", "--once")):
        result = stand.call(*words)
        assert result.exit_code == 3, result.output
        assert "credit has ended" in result.output
    with running(stand) as daemon:
        eventually(lambda: daemon.state.credit, "the daemon asked for the credit")
        (notice,) = notices(daemon.state, None)
        assert notice.title == "The account's credit has ended"
    found = [each for each in stand.document("check", code=3)["checks"] if not each["ok"]]
    assert [each["name"] for each in found] == ["credit"]
