"""Which threshold events are due, given the spending and the last delivered event."""

from copy import replace
from datetime import UTC, datetime, timedelta
from math import inf

import pytest

from rotator.core.keys.model import get_limit_period_end
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.core.spending.threshold_events import ThresholdRecord, plan_events
from rotator.core.target import HookEvent, HookInfo, ThresholdHook

AT = datetime(2027, 1, 12, 9, tzinfo=UTC)
RESET = datetime(2027, 2, 1, tzinfo=UTC)
HOOK = ThresholdHook(HookInfo(id="id", on=HookEvent.THRESHOLD), (100, 57, 80), timedelta(), bool)
ACME = "customers/acme"


def usage(spent, limit, reset="monthly", at=AT, **fields):
    end = get_limit_period_end(reset, at)
    return BudgetUsage(0.0, spent, limit, reset, resets_at=end, **fields)


def plan(figures, record=None, at=AT, hook=HOOK):
    return plan_events(hook, {ACME: figures}, at, {ACME: record} if record else {})


def follow(*figures, reset="monthly"):
    """Yield the facts that each pair of spending and limit causes, or None. Nothing is spent first."""
    record = None
    for spent, limit in ((0, figures[0][1]), *figures):
        shown = usage(spent, limit, reset) if limit != inf else BudgetUsage(configured_limit=inf)
        events, renewals = plan(shown, record)
        record = events[0].delivered if events else renewals.get(ACME, record)
        yield events[0].facts if events else None


def deliver(*figures, reset="monthly"):
    return [facts["percent"] if facts else 0 for facts in follow(*figures, reset=reset)][1:]


def list_ids(*figures):
    return [facts["id"] for facts in follow(*figures) if facts]


@pytest.mark.parametrize("reset", ["monthly", None])
@pytest.mark.parametrize(
    ("figures", "sent"),
    [
        pytest.param([(1.13, 2), (1.14, 2), (1.5, 2), (1.6, 2)], [0, 57, 0, 80], id="exact"),
        pytest.param([(3, 2), (4, 2)], [100, 0], id="jump"),
        pytest.param([(1.7, 2), (0, 2), (1.2, 2), (1.7, 2)], [80, 0, 0, 0], id="stale figures"),
        pytest.param([(2, 2), (2, 50), (40, 50), (40.4, 50)], [100, 0, 57, 80], id="upgrade"),
        pytest.param([(2, 2), (4, 4)], [100, 100], id="refill spent between two polls"),
        pytest.param([(2, 2), (3.6, 4)], [100, 80], id="refill nearly spent between two polls"),
        pytest.param(
            [(1, 2), (1, 3), (2.1, 3), (2.6, 3)], [0, 0, 0, 80], id="refill before any event"
        ),
        pytest.param([(2, 2), (2, 2.2), (2.2, 2.2)], [100, 0, 100], id="small increase"),
        pytest.param([(40, 50), (40, 2)], [80, 100], id="downgrade"),
        pytest.param([(41, 50), (41, 48)], [80, 0], id="lower limit that stops nobody"),
        pytest.param([(20, 50), (20, 25)], [0, 80], id="a lower limit is no raise"),
        pytest.param([(50, 50), (50, 2)], [100, 0], id="downgrade after the stop"),
        pytest.param([(40, 50), (40, 2), (40, 50), (48, 50)], [80, 100, 0, 80], id="and back"),
        pytest.param([(2, 2), (2, 10), (3, 2)], [100, 0, 100], id="increase ends"),
        pytest.param([(2, 2), (0, inf), (0, inf), (9, 2)], [100, 0, 0, 100], id="no limit ends"),
        pytest.param([(2, 2), (9, None), (9, 0), (9, 2)], [100, 0, 0, 0], id="unknown, or zero"),
    ],
)
def test_each_threshold_of_a_limit_is_sent_once(figures, sent, reset):
    assert deliver(*figures, reset=reset) == sent


def test_every_payment_has_a_warning_with_a_fifth_left():
    steps = [(paid - left, paid) for paid in range(10, 200, 10) for left in (10, 4.4, 2, 0)]
    assert deliver(*steps, reset=None) == [0, 0, 80, 100] * 19


@pytest.mark.parametrize(
    ("name", "reset", "days", "count"),
    [(ACME, None, 3, 0), (ACME, None, 1, 1), (ACME, "monthly", 3, 1), ("app", None, 3, 1)],
)
def test_only_an_old_customers_credit_is_measured_from_the_first_balance(name, reset, days, count):
    figures = usage(45, 55, reset, since=AT - timedelta(days=days))
    assert len(plan_events(HOOK, {name: figures}, AT, {})[0]) == count


def test_a_first_payment_on_the_day_of_the_sign_up_is_measured_from_the_balance():
    _, records = plan(usage(2, 2.5, since=AT))
    assert not plan(usage(9, 11, None, since=AT), records[ACME])[0]


def test_a_lower_limit_that_has_not_stopped_the_key_takes_no_raise_back():
    record = ThresholdRecord(int(RESET.timestamp()), int(RESET.timestamp()), 0, 100, base=50)
    assert plan(usage(55, 50, is_stop_pending=True), record) == ([], {})
    assert plan(usage(55, 50), record)[0]
    assert plan(usage(55, 50, is_stop_pending=True), record._replace(base=0))[0]
    assert plan(usage(100, 100, is_stop_pending=True), record)[0]


@pytest.mark.parametrize("raised", [80, inf])
def test_each_stop_at_the_end_of_an_increase_has_a_new_id(raised):
    ids = list_ids((50, 50), (50, raised), (55, 50), (55, raised), (60, 50))
    assert len(set(ids)) == len(ids) == 3


def test_raises_and_a_downgrade_leave_ids_independent_of_the_record():
    def without_record(spent, limit):
        return plan(usage(spent, limit))[0][0].facts["id"]

    assert list_ids((2, 2), (50, 50)) == [without_record(2, 2), without_record(50, 50)]
    assert list_ids((40, 50), (40, 2)) == [without_record(40, 50), without_record(40, 2)]


def test_a_record_changes_only_with_its_limit():
    _, records = plan(usage(0, 2))
    assert plan(usage(1, 2), records[ACME]) == ([], {})
    _, records = plan(BudgetUsage(configured_limit=inf), records[ACME])
    assert plan(BudgetUsage(configured_limit=inf), records[ACME]) == ([], {})
    assert plan(BudgetUsage(configured_limit=inf)) == ([], {})


def test_a_limit_with_an_unusable_rest_is_spent():
    (event,), _ = plan(usage(1.996, 2, is_exhausted=True))
    assert (event.facts["percent"], event.facts["spent"]) == (100, 1.996)


def test_a_retry_has_the_same_id_and_current_figures():
    (first,), _ = plan(usage(1.6, 2))
    (retry,), _ = plan(usage(1.7123456, 2.0), first.failed, AT + timedelta(minutes=5))
    assert retry.facts == {
        "event": "threshold",
        "id": first.facts["id"],
        "target": ACME,
        "member": "acme",
        "percent": 80,
        "spent": 1.712346,
        "limit": 2.0,
        "until": "2027-02-01T00:00:00.000Z",
        "at": "2027-01-12T09:05:00.000Z",
    }


def test_different_events_have_different_ids():
    figures = (usage(1.6, 2), usage(2, 2), usage(4, 4), usage(2, 2, "daily"))
    events = [
        event
        for each in figures
        for event in plan_events(HOOK, {ACME: each, "app": each}, AT, {})[0]
    ]
    assert len({event.facts["id"] for event in events}) == 8


@pytest.mark.parametrize(("minutes", "count"), [(1, 0), (14, 0), (16, 1)])
def test_a_new_period_starts_again_once_its_figures_are_reliable(minutes, count):
    (spent,), _ = plan(usage(2, 2))
    at = RESET + timedelta(minutes=minutes)
    assert len(plan(usage(2, 2, at=at), spent.delivered, at)[0]) == count


def test_a_lifetime_record_is_renewed_once_a_month():
    figures = usage(2, 2, None)
    (event,), _ = plan(figures)
    assert plan(figures, event.delivered, RESET - timedelta(hours=1)) == ([], {})
    events, renewals = plan(figures, event.delivered, RESET)
    assert not events
    assert renewals[ACME].expires > event.delivered.expires


def test_a_hook_gets_no_event_about_other_targets():
    assert plan(usage(2, 2), hook=replace(HOOK, applies_to="app".__eq__)) == ([], {})


def test_new_events_are_first_and_failed_events_take_turns():
    usages = dict.fromkeys("abc", usage(2, 2))
    records, order = {}, ""
    for minute in range(5):
        event = plan_events(HOOK, usages, AT + timedelta(minutes=minute), records)[0][0]
        records[event.target] = event.failed
        order += event.target
    assert order == "abcab"
