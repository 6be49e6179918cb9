"""Which threshold events are due, given the spending and the last delivered event."""

from copy import replace
from datetime import UTC, datetime, timedelta

import pytest

from rotator.core.keys.model import get_limit_period_end
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.core.spending.threshold_events import plan_events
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


def deliver(*figures, reset="monthly"):
    """Return the threshold that each pair of spending and limit causes, or 0."""
    record, sent = None, []
    for spent, limit in figures:
        events, _ = plan(usage(spent, limit, reset), record)
        record = events[0].delivered if events else record
        sent.append(sum(event.facts["percent"] for event in events))
    return sent


@pytest.mark.parametrize("reset", ["monthly", None])
@pytest.mark.parametrize(
    ("figures", "sent"),
    [
        pytest.param([(1.13, 2), (1.14, 2), (1.5, 2), (1.6, 2)], [0, 57, 0, 80], id="exact"),
        pytest.param([(3, 2), (4, 2)], [100, 0], id="jump"),
        pytest.param([(1.7, 2), (0, 2), (1.2, 2), (1.7, 2)], [80, 0, 0, 0], id="stale figures"),
        pytest.param([(2, 2), (2, 50), (40, 50)], [100, 0, 80], id="upgrade"),
        pytest.param([(2, 2), (4, 4)], [100, 100], id="refill spent between two polls"),
        pytest.param([(2, 2), (2, 2.2), (2.2, 2.2)], [100, 0, 100], id="small increase"),
        pytest.param([(40, 50), (40, 2)], [80, 100], id="downgrade"),
        pytest.param([(2, 2), (2, 10), (3, 2)], [100, 0, 0], id="increase ends"),
        pytest.param([(2, 2), (9, None), (9, 0)], [100, 0, 0], id="no limit, or zero"),
    ],
)
def test_each_threshold_of_a_limit_is_sent_once(figures, sent, reset):
    assert deliver(*figures, reset=reset) == sent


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
    events, renewals = plan(usage(2, 50, None), event.delivered, RESET)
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
