"""Each customer's limit and credit equal a shop's own books, despite repeats, kills and races.

`ROTATOR_SEED` is the first seed of a full run, and `ROTATOR_SEEDS` is the number of seeds.
"""

import os
from copy import replace
from datetime import UTC, date, datetime, timedelta
from itertools import count

import pytest

from tests.support.tiers import FULL
from tests.unit.engine.customers.books import Order
from tests.unit.engine.customers.checkout import KILLS, Checkout, RandomCheckout

FIRST = int(os.environ.get("ROTATOR_SEED", "1"))
SEEDS = int(os.environ.get("ROTATOR_SEEDS", "200" if FULL else "6"))

PACK = Order("acme", "credit", "pack", 1000, "period_end")
TOP_UP = Order("acme", "credit", "top-up", 1000, "never")
REFUND = Order("acme", "refund", "refund", 300)
REFILL = Order("acme", "refill", "refill")
RENEWAL = Order("acme", "refill", "renewal", 2500, discard_credit=True)


def change(**fields):
    return Order("acme", "change", **fields)


def open_shop(plan, *, has_credit=True):
    """Return a shop whose customer has spent $30, and then bought $4 of credit."""
    shop = Checkout(acme=plan)
    shop.spend("acme", 3000)
    if has_credit:
        earlier = replace(TOP_UP if plan == "credit" else PACK, id="earlier", cents=400)
        assert shop.send(earlier) == ["saved"]
    return shop


def at_call(chosen, answer=True):
    return lambda number, _is_write: answer if number == chosen else None


def iter_shops(fault, plan, **options):
    """Yield the number of each store call with a new shop, until the fault comes too late."""
    for number in count(1):
        shop = open_shop(plan, **options)
        yield number, shop
        if not shop.seen[fault]:
            assert number > 2
            return


@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
def test_limits_credit_and_refusals_equal_the_books_after_each_random_step(seed):
    shop = RandomCheckout(seed)
    for _ in range(40):
        shop.step()


@pytest.mark.parametrize("kind", KILLS)
@pytest.mark.parametrize(
    ("plan", "payment"),
    [
        ("pro", PACK),
        ("pro", REFUND),
        ("pro", REFILL),
        ("credit", TOP_UP),
        ("credit", REFUND),
        ("credit", RENEWAL),
    ],
    ids=lambda value: getattr(value, "id", value),
)
def test_a_payment_counts_once_and_reaches_other_processes_after_a_kill_at_any_call(
    plan, payment, kind
):
    for number, shop in iter_shops(kind, plan):
        shop.check(server=1)
        shop.send(payment, kill=at_call(number, kind))
        shop.check(server=1)
        assert shop.send(payment) == ["repeated"]


@pytest.mark.parametrize(
    ("plan", "first", "second"),
    [
        ("pro", PACK, PACK),
        ("pro", PACK, replace(PACK, id="another")),
        ("pro", REFILL, PACK),
        ("pro", PACK, change(plan="free")),
        ("pro", change(plan="free"), PACK),
        ("pro", REFUND, replace(REFUND, id="another")),
        ("credit", TOP_UP, TOP_UP),
        ("credit", TOP_UP, replace(TOP_UP, id="another")),
        ("credit", REFUND, replace(REFUND, id="another")),
    ],
    ids=lambda value: getattr(value, "kind", value),
)
def test_two_concurrent_requests_have_the_effect_of_one_after_the_other(plan, first, second):
    for number, shop in iter_shops("race", plan):
        shop.send(first, rival=[second], rival_at=at_call(number))


@pytest.mark.parametrize("plan", ["team", "credit"])
@pytest.mark.parametrize("is_pack_first", [True, False])
def test_a_concurrent_change_of_period_never_erases_a_new_pack(plan, is_pack_first):
    first, second = (PACK, change(plan=plan)) if is_pack_first else (change(plan=plan), PACK)
    for number, shop in iter_shops("race", "pro", has_credit=False):
        shop.send(first, rival=[second], rival_at=at_call(number))


@pytest.mark.parametrize("is_first_sync", [False, True])
def test_a_process_learns_of_a_pack_that_was_bought_during_its_sync(is_first_sync):
    for number, shop in iter_shops("race", "pro"):
        if is_first_sync:
            shop.servers[1].restart()
        # An empty batch only syncs, and this server has yet to see the earlier pack.
        shop.send(server=1, rival=[PACK], rival_at=at_call(number))
        shop.check(server=1)


@pytest.mark.parametrize(("plan", "payment"), [("pro", PACK), ("credit", TOP_UP)])
def test_a_payment_is_recognized_until_the_end_of_its_thirtieth_day(plan, payment):
    shop = open_shop(plan)
    shop.advance_to(datetime(2026, 3, 20, 0, 20, tzinfo=UTC))
    shop.send(payment)
    shop.advance_to(shop.clock.now() + timedelta(days=30, hours=23))
    shop.send(replace(payment, id="later"))  # A payment drops the expired receipts.
    assert shop.send(payment, replace(payment, cents=1)) == ["repeated", "id_reused"]


@pytest.mark.parametrize(
    "downgrade", [change(plan="free"), change(next_plan=(date(2026, 3, 2), "free"))]
)
def test_a_pack_can_be_spent_in_full_after_a_downgrade_and_after_a_refill(downgrade):
    shop = open_shop("pro")
    shop.send(downgrade)
    shop.advance_to(datetime(2026, 3, 2, 12, tzinfo=UTC))
    shop.check(server=0)
    assert shop.servers[0].read("acme") == ("active", "free", 3000 + 400, 400)
    shop.spend("acme", 100)
    shop.send(REFILL)
    shop.check(server=0)
    assert shop.servers[0].read("acme") == ("active", "free", 3100 + 500 + 300, 300)


@pytest.mark.parametrize("plan", ["free", "credit"])
def test_a_balance_that_a_scheduled_plan_has_discarded_neither_returns_nor_blocks_a_change(plan):
    shop = open_shop("credit")
    shop.send(change(next_plan=(date(2026, 3, 2), "pro"), discard_credit=True))
    shop.advance_to(datetime(2026, 3, 2, 12, tzinfo=UTC))
    assert shop.send(change(plan=plan)) == ["saved"]


def test_two_changes_of_a_customers_plan_in_one_batch_both_take_effect():
    shop = open_shop("pro")
    orders = change(plan="team", discard_credit=True), change(plan="pro")
    shop.send(*orders)


@pytest.mark.parametrize("kind", KILLS)
def test_a_concurrent_change_of_period_never_erases_a_pack_whose_process_is_killed(kind):
    for number, shop in iter_shops(kind, "pro", has_credit=False):
        shop.send(
            change(plan="team"),
            rival=[PACK],
            rival_at=lambda _, is_write: is_write,
            rival_kill=at_call(number, kind),
        )


def test_a_concurrent_request_never_schedules_a_change_of_period_over_a_new_pack():
    scheduled = change(next_plan=(date(2026, 3, 9), "team"))
    for number, shop in iter_shops("race", "pro", has_credit=False):
        shop.send(PACK, rival=[scheduled], rival_at=at_call(number))
