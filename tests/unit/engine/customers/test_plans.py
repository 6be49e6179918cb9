"""Plans, temporary limit increases and lists that two groups share, across several processes."""

from copy import replace

import pytest

from rotator.core.customers.group import CustomerPlan, Group
from rotator.core.customers.settings import LimitIncrease
from rotator.core.target import AccessState
from rotator.engine.customers.registry import CustomerRegistry, CustomerValidationError
from tests.support.fakes.clock import FakeClock
from tests.support.samples.builders import DAY, MINUTE
from tests.unit.engine.customers.builders import (
    CUSTOMERS,
    SHOP,
    by_name,
    limits,
    record_spending,
    vault_and_context,
)


def test_every_process_sees_a_limit_increase_and_its_end() -> None:
    (vault, context), processes = (
        vault_and_context(),
        [CustomerRegistry([SHOP], writable=True) for _ in range(2)],
    )
    vault.put("secret/shop", {"acme": {"plan": "pro"}})
    for process in processes:
        process.sync(context)
    until = context.clock.now() + DAY
    processes[0].write_settings(
        context, SHOP, {"acme": {}}, {"acme": LimitIncrease(100.0, until)}, bypass_stop_limit=True
    )
    assert [registry.sync(context) for registry in processes] == [True, True]
    assert [limits(registry) for registry in processes] == [{100.0}, {100.0}]
    assert not any(registry.sync(context) for registry in processes)
    context.clock.sleep(DAY.total_seconds())
    assert [registry.sync(context) for registry in processes] == [True, True]
    assert [limits(registry) for registry in processes] == [{50.0}, {50.0}]


def test_a_stale_list_that_is_repaired_ends_no_increase() -> None:
    shop = replace(SHOP, plans={**SHOP.plans, "free": CustomerPlan(2.0)})
    (vault, context), registry = vault_and_context(), CustomerRegistry([shop], writable=True)
    stale = {"acme": {"plan": "free"}, "beta": {"plan": "free"}}
    vault.put("secret/shop", stale)
    increase = LimitIncrease(100.0, context.clock.now() + DAY)
    for name in stale:
        registry.sync(context)
        registry.write_settings(context, shop, {name: {"plan": "pro"}}, {name: increase})
    vault.put("secret/shop", stale)
    registry.sync(context)
    assert limits(registry) == {100.0}


def test_a_new_plan_limit_is_applied_unless_it_would_stop_customers_without_a_release() -> None:
    (vault, context), groups = vault_and_context(), CustomerRegistry([SHOP], writable=True)
    vault.put("secret/shop", CUSTOMERS)
    groups.sync(context)
    record_spending(context, 35.0)
    for limit, waits, now in ((60.0, False, 60.0), (40.0, False, 40.0), (30.0, True, 40.0)):
        priced = replace(SHOP, plans={"pro": replace(SHOP.plans["pro"], limit=limit)})
        groups.configure([priced])
        assert groups.sync(context)
        assert limits(groups) == {now}
        assert any("rotator release shop" in note for note in groups.warnings()) == waits
    assert set(groups.release_deferred_stops(context, priced)) == set(CUSTOMERS)
    groups.sync(context)
    assert limits(groups) == {30.0}


def test_two_groups_that_share_a_list_suspend_and_end_customers_together() -> None:
    (vault, context) = vault_and_context()
    second = Group(
        name="background",
        members=SHOP.members,
        secret="secret/background-keys/{member}",
        field="KEY",
        policy="standard",
        policies=SHOP.policies,
        key=replace(SHOP.key, limit=3.0),
        max_limit=None,
        max_ended=SHOP.max_ended,
        is_primary=False,
    )
    groups = CustomerRegistry([SHOP, second], writable=True)
    vault.put("secret/shop", {**CUSTOMERS, "acme": {"plan": "pro"}})
    groups.sync(context)
    both = ("shop/acme", "background/acme")
    assert [by_name(groups)[name].key.limit for name in both] == [50.0, 3.0]
    groups.write_settings(context, SHOP, {"acme": {"state": "suspended"}}, bypass_stop_limit=True)
    groups.sync(context)
    assert {by_name(groups)[target].access for target in both} == {AccessState.SUSPENDED}

    vault.put("secret/shop", {name: {"state": "ended"} for name in CUSTOMERS})
    groups.sync(context)
    assert len([note for note in groups.warnings() if "exceeds `max_ended`" in note]) == 2
    assert set(groups.release_deferred_stops(context, SHOP)) == set(CUSTOMERS)
    groups.sync(context)
    assert {target.access for name, target in by_name(groups).items() if name not in both} == {
        AccessState.ENDED
    }


@pytest.mark.slow
def test_limit_increases_that_do_not_fit_in_the_roster_are_rejected() -> None:
    (vault, context) = vault_and_context()
    groups = CustomerRegistry([replace(SHOP, plans={})], writable=True)
    settings = {"limit": 10.5, "limit_reset": "monthly", "policy": "standard"}
    vault.put("secret/shop", {f"customer-{index}": settings for index in range(9000)})
    groups.sync(context)
    names = [name.partition("/")[2] for name in by_name(groups)][:800]
    given = LimitIncrease(100.0, context.clock.now() + DAY)
    with pytest.raises(CustomerValidationError, match="the customer list is full, at 10,000"):
        groups.write_settings(
            context,
            SHOP,
            {name: {} for name in names},
            dict.fromkeys(names, given),
            bypass_stop_limit=True,
        )


def test_when_all_plans_are_removed_the_warning_explains_how_to_set_a_limit_again() -> None:
    (vault, context), groups = vault_and_context(), CustomerRegistry([SHOP], writable=True)
    vault.put("secret/shop", {"acme": {"plan": "pro", "limit": 7}})
    groups.sync(context)
    without = replace(SHOP, plans={})
    groups.configure([without])
    groups.sync(context)
    (note,) = groups.warnings()
    assert note.endswith("`rotator customer set acme --plan default`")
    with pytest.raises(CustomerValidationError, match="add --plan default"):
        groups.write_settings(context, without, {"acme": {"limit": 30}}, bypass_stop_limit=True)
    requested = {"plan": "default", "limit": 30}
    groups.write_settings(context, without, {"acme": requested}, bypass_stop_limit=True)
    groups.sync(context)
    assert limits(groups) == {30.0}


def test_a_limit_increase_applies_only_in_the_customers_current_list() -> None:
    (vault, context), paths = vault_and_context(), ("secret/one", "secret/two")
    shop = replace(SHOP, members=paths)
    groups = CustomerRegistry([shop], writable=True)
    vault.put("secret/one", {"acme": {"plan": "pro"}})
    vault.put("secret/two", {"acme": {"plan": "pro"}, "beta": {"plan": "pro"}})
    groups.sync(context)
    given = LimitIncrease(100.0, context.clock.now() + DAY)
    for raises in ({"acme": given, "beta": given}, {"acme": None}):
        groups.write_settings(
            context, shop, {name: {} for name in raises}, raises, bypass_stop_limit=True
        )
    groups.sync(context)
    assert {name: target.key.limit for name, target in by_name(groups).items()} == {
        "shop/acme": 50.0,
        "shop/beta": 100.0,
    }
    vault.put("secret/one", {})
    groups.sync(context)
    assert by_name(groups)["shop/acme"].key.limit == 50.0


def test_a_process_with_a_wrong_clock_does_not_end_a_limit_increase() -> None:
    (vault, context), groups = vault_and_context(), CustomerRegistry([SHOP], writable=True)
    vault.put("secret/shop", {"acme": {"plan": "pro"}})
    groups.sync(context)
    given = LimitIncrease(100.0, context.clock.now() + DAY)
    groups.write_settings(context, SHOP, {"acme": {}}, {"acme": given}, bypass_stop_limit=True)
    ahead = replace(context, clock=FakeClock(context.clock.now() + 2 * DAY))
    for process_context, process in (
        (ahead, CustomerRegistry([SHOP], writable=True)),
        (context, groups),
    ):
        assert process.sync(process_context)
        assert limits(process) == {100.0}
        assert not process.sync(process_context)


def test_another_customers_invalid_schedule_does_not_block_a_change() -> None:
    vault, context = vault_and_context()
    registry = CustomerRegistry(
        [replace(SHOP, plans={**SHOP.plans, "old": CustomerPlan(5.0)})], writable=True
    )
    day = context.clock.now() + 3 * DAY
    vault.put("secret/shop", {"acme": {"plan": f"pro until {day:%Y-%m-%d} then old"}})
    registry.sync(context)
    registry.configure([SHOP])
    registry.sync(context)
    assert registry.write_settings(context, SHOP, {"new": {"plan": "pro"}}) == {}
    with pytest.raises(CustomerValidationError, match="acme: plan must be"):
        registry.preview_changes(context, SHOP, {"acme": {"state": "active"}})


PREPAID = replace(SHOP, plans={**SHOP.plans, "credit": CustomerPlan(prepaid=True)}, max_limit=500.0)


@pytest.mark.parametrize("state", ["active", "active until 2099-01-01 then ended"])
def test_a_refused_top_up_applies_once_the_spending_shows(state):
    vault, context = vault_and_context()
    registry = CustomerRegistry([PREPAID], writable=True)
    for amounts in ({"c0": 500, "c1": 500}, {"c0": 502, "c1": 503}):
        entry = {"state": state, "plan": "credit"}
        vault.put("secret/shop", {name: entry | {"limit": usd} for name, usd in amounts.items()})
        registry.sync(context)
    refusals = registry.warnings()
    record_spending(context, 2.0)
    context.clock.advance(9 * MINUTE)
    assert not registry.sync(context)
    context.clock.advance(2 * MINUTE)
    assert registry.sync(context)
    assert limits(registry) == {502, 500}
    (remaining,) = registry.warnings().items()
    assert remaining in refusals.items(), "another text or id would be notified again"


def test_a_customer_whom_a_stale_list_lacks_keeps_the_credit_that_follows_a_temporary_plan():
    vault, context = vault_and_context()
    registry = CustomerRegistry([PREPAID], writable=True)
    first = {"acme": {"state": "active"}}
    paid = {"beta": {"plan": "pro until 2099-01-01 then credit", "limit": 40}}
    for fields in (first, first | paid, {"acme": {"state": "suspended"}} | paid, first):
        vault.put("secret/shop", fields)
        registry.sync(context)
    assert vault.current("secret/shop")["beta"]["limit"] == 40


def test_a_refused_top_up_does_not_delay_the_end_of_an_increase():
    vault, context = vault_and_context()
    registry = CustomerRegistry([PREPAID], writable=True)
    vault.put("secret/shop", {"acme": {"plan": "pro"}, "beta": {"plan": "credit", "limit": 600}})
    registry.sync(context)
    increase = LimitIncrease(100.0, context.clock.now() + MINUTE)
    registry.write_settings(context, PREPAID, {"acme": {}}, {"acme": increase})
    for expected in (100, 50):
        registry.sync(context)
        assert limits(registry) == {expected}
        context.clock.advance(2 * MINUTE)
