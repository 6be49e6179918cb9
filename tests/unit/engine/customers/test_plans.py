"""Plans, raises and lists that two groups follow, as several processes see them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rotator.core.customers.group import Group, MemberPlan
from rotator.core.customers.settings import Raise
from rotator.core.keys.model import Spent
from rotator.core.ledger.model import Spending
from rotator.core.spending.usage import Books
from rotator.core.target import Access
from rotator.engine.context import Context
from rotator.engine.customers.registry import Groups, WrongSettings
from rotator.engine.storage.usage_reports import SO_FAR, document_name
from tests.support.fakes.clock import FakeClock
from tests.unit.core.builders import DAY
from tests.unit.engine.customers.test_members import by_name, group, opened

SHOP = replace(group("shop"), plans={"pro": MemberPlan(limit=50.0, limit_reset="monthly")})
CUSTOMERS = {f"c{number}": {"plan": "pro"} for number in range(10)}


def limits(groups: Groups) -> set[float | None]:
    return {each.key.limit for each in groups.targets()}


def spent(context: Context, amount: float) -> None:
    """Write down what each customer of the shop has spent this month."""
    seen = Spending(context.clock.now(), Spent(total=amount, monthly=amount), Spent())
    books = Books(context.clock.now(), {f"shop/{name}": seen for name in CUSTOMERS})
    context.ledgers.write(document_name(SO_FAR), books.to_json(), 0)


def test_every_process_learns_of_a_raise_and_of_its_end() -> None:
    (vault, context), processes = opened(), [Groups([SHOP], accepts=True) for _ in range(2)]
    vault.put("secret/shop", {"acme": {"plan": "pro"}})
    for each in processes:
        each.follow(context)
    until = context.clock.now() + DAY
    processes[0].change(context, SHOP, {"acme": {}}, {"acme": Raise(100.0, until)}, named=True)
    assert [each.follow(context) for each in processes] == [True, True]
    assert [limits(each) for each in processes] == [{100.0}, {100.0}]
    assert not any(each.follow(context) for each in processes)
    context.clock.sleep(DAY.total_seconds())
    assert [each.follow(context) for each in processes] == [True, True]
    assert [limits(each) for each in processes] == [{50.0}, {50.0}]


def test_a_new_price_reaches_everybody_and_whom_it_would_stop_waits() -> None:
    (vault, context), groups = opened(), Groups([SHOP], accepts=True)
    vault.put("secret/shop", CUSTOMERS)
    groups.follow(context)
    spent(context, 35.0)
    for limit, waits, now in ((60.0, False, 60.0), (40.0, False, 40.0), (30.0, True, 40.0)):
        priced = replace(SHOP, plans={"pro": replace(SHOP.plans["pro"], limit=limit)})
        groups.configure([priced])
        assert groups.follow(context)
        assert limits(groups) == {now}
        assert any("rotator release shop" in note for note in groups.notes()) == waits
    assert set(groups.release(context, priced)) == set(CUSTOMERS)
    groups.follow(context)
    assert limits(groups) == {30.0}


def test_two_groups_that_follow_one_list_stop_and_go_together() -> None:
    (vault, context) = opened()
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
        leads=False,
    )
    groups = Groups([SHOP, second], accepts=True)
    vault.put("secret/shop", {**CUSTOMERS, "acme": {"plan": "pro"}})
    groups.follow(context)
    both = ("shop/acme", "background/acme")
    assert [by_name(groups)[each].key.limit for each in both] == [50.0, 3.0]
    groups.change(context, SHOP, {"acme": {"state": "suspended"}}, named=True)
    groups.follow(context)
    assert {by_name(groups)[each].access for each in both} == {Access.SUSPENDED}

    vault.put("secret/shop", {name: {"state": "ended"} for name in CUSTOMERS})
    groups.follow(context)
    assert len([note for note in groups.notes() if "too many" in note]) == 2
    assert set(groups.release(context, SHOP)) == set(CUSTOMERS)
    groups.follow(context)
    assert {each.access for name, each in by_name(groups).items() if name not in both} == {
        Access.ENDED
    }


@pytest.mark.slow
def test_raises_for_which_the_roster_has_no_room_are_refused() -> None:
    (vault, context) = opened()
    groups = Groups([replace(SHOP, plans={})], accepts=True)
    settings = {"limit": 10.5, "limit_reset": "monthly", "policy": "standard"}
    vault.put("secret/shop", {f"customer-{each}": settings for each in range(9000)})
    groups.follow(context)
    chosen = [each.partition("/")[2] for each in by_name(groups)][:800]
    given = Raise(100.0, context.clock.now() + DAY)
    with pytest.raises(WrongSettings, match="Vault takes no more in one secret"):
        groups.change(
            context, SHOP, {each: {} for each in chosen}, dict.fromkeys(chosen, given), named=True
        )


def test_when_all_plans_are_gone_people_are_told_how_to_set_a_limit_again() -> None:
    (vault, context), groups = opened(), Groups([SHOP], accepts=True)
    vault.put("secret/shop", {"acme": {"plan": "pro", "limit": 7}})
    groups.follow(context)
    without = replace(SHOP, plans={})
    groups.configure([without])
    groups.follow(context)
    (note,) = groups.notes()
    assert note.endswith("`rotator member set acme --plan default`")
    with pytest.raises(WrongSettings, match="add --plan default"):
        groups.change(context, without, {"acme": {"limit": 30}}, named=True)
    asked = {"plan": "default", "limit": 30}
    groups.change(context, without, {"acme": asked}, named=True)
    groups.follow(context)
    assert limits(groups) == {30.0}


def test_a_raise_counts_only_where_the_customer_is_now() -> None:
    (vault, context), paths = opened(), ("secret/one", "secret/two")
    shop = replace(SHOP, members=paths)
    groups = Groups([shop], accepts=True)
    vault.put("secret/one", {"acme": {"plan": "pro"}})
    vault.put("secret/two", {"acme": {"plan": "pro"}, "beta": {"plan": "pro"}})
    groups.follow(context)
    given = Raise(100.0, context.clock.now() + DAY)
    for raises in ({"acme": given, "beta": given}, {"acme": None}):
        groups.change(context, shop, {name: {} for name in raises}, raises, named=True)
    groups.follow(context)
    assert {name: each.key.limit for name, each in by_name(groups).items()} == {
        "shop/acme": 50.0,
        "shop/beta": 100.0,
    }
    vault.put("secret/one", {})
    groups.follow(context)
    assert by_name(groups)["shop/acme"].key.limit == 50.0


def test_a_machine_with_a_wrong_clock_ends_no_raise() -> None:
    (vault, context), groups = opened(), Groups([SHOP], accepts=True)
    vault.put("secret/shop", {"acme": {"plan": "pro"}})
    groups.follow(context)
    given = Raise(100.0, context.clock.now() + DAY)
    groups.change(context, SHOP, {"acme": {}}, {"acme": given}, named=True)
    ahead = replace(context, clock=FakeClock(context.clock.now() + 2 * DAY))
    for each, process in ((ahead, Groups([SHOP], accepts=True)), (context, groups)):
        assert process.follow(each)
        assert limits(process) == {100.0}
        assert not process.follow(each)
