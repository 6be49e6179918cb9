"""The billing patterns from the customer docs, which need no dedicated support in rotator."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.customers.group import CustomerPlan, Group
from rotator.core.customers.roster import Roster, SyncResult, decode_roster, encode_roster
from rotator.core.customers.sync import sync_roster
from rotator.core.keys.model import SpendCounters
from rotator.core.ledger.model import SpendingReading
from tests.support.samples.builders import DAY, NOW
from tests.support.samples.customers import GROUP

SHOP = replace(
    GROUP,
    plans={
        "pro": CustomerPlan(limit=50.0, limit_reset="monthly"),
        "credit": CustomerPlan(prepaid=True),
    },
    max_limit=100.0,
)
NOTHING = SpendCounters(0.0, 0.0, 0.0, 0.0)


def set_lifetime_limit(
    result: SyncResult, limit: float, spent: float, group: Group, day: int
) -> SyncResult:
    """Write a customer's lifetime limit, as the shop would."""
    readings = {"acme": SpendingReading(NOW, SpendCounters(spent, spent, spent, spent), NOTHING)}
    settings = (
        {"plan": "credit", "limit": limit}
        if group.plans
        else {"limit": limit, "limit_reset": "never"}
    )
    return sync_roster(group, result.roster, {"acme": settings}, NOW + day * DAY, spent=readings)


@pytest.mark.parametrize("group", [SHOP, replace(GROUP, max_limit=100.0)], ids=["plans", "none"])
def test_prepaid_credit_can_be_topped_up_repeatedly(group: Group) -> None:
    result, bought = SyncResult(Roster()), 0.0
    for number in range(8):
        spent, bought = bought, bought + 40.0
        result = set_lifetime_limit(result, bought, spent, group, number)
        key = group.resolve_key_settings(result.roster.customers["acme"])
        assert (key.limit, key.resolve_limit_reset(None), result.errors) == (bought, None, {})
    assert decode_roster(encode_roster(result.roster)) == result.roster
    too_much = set_lifetime_limit(result, bought + 101.0, bought, group, 9)
    assert "max_limit" in too_much.errors["acme"], "somebody with the shop's token gives no more"


def test_a_prepaid_plan_without_credit_has_a_zero_limit_and_another_plan_overrides_credit() -> None:
    result = sync_roster(SHOP, Roster(), {"acme": {"plan": "credit"}}, NOW)
    assert SHOP.resolve_key_settings(result.roster.customers["acme"]).limit == 0.0
    result = set_lifetime_limit(result, 40.0, 0.0, SHOP, 1)
    result = sync_roster(SHOP, result.roster, {"acme": {"plan": "pro", "limit": 40}}, NOW + 2 * DAY)
    key = SHOP.resolve_key_settings(result.roster.customers["acme"])
    assert (key.limit, key.limit_reset, result.overridden_by_plan) == (50.0, "monthly", ("acme",))


@pytest.mark.parametrize("group", [SHOP, replace(GROUP, max_limit=100.0)], ids=["plans", "none"])
def test_a_lifetime_limit_can_implement_a_billing_month_that_starts_on_any_day(
    group: Group,
) -> None:
    """At each renewal, the lifetime limit is set to the spending so far plus the price."""
    result, spent = SyncResult(Roster()), 0.0
    for month, used in enumerate((50.0, 12.5, 50.0)):
        result = set_lifetime_limit(result, spent + 50.0, spent, group, 30 * month)
        limit = group.resolve_key_settings(result.roster.customers["acme"]).limit
        assert limit is not None
        assert limit - spent == 50.0, "each month the whole price, whatever was left of the last"
        spent += used


def test_payment_events_that_come_twice_and_out_of_order_change_nothing() -> None:
    """On each event, the shop fetches the current state and writes that instead of the event."""
    state = {"plan": "credit", "limit": 80}
    result, at = SyncResult(Roster()), NOW
    for _event in ("second payment", "first payment", "second payment"):
        at += timedelta(minutes=1)
        again = sync_roster(SHOP, result.roster, {"acme": state}, at)
        assert not result.roster.customers or again.roster == result.roster
        result = again
