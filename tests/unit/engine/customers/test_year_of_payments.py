"""A year of trials, purchases and cancellations: each customer can spend what was paid for."""

import os
from copy import replace
from datetime import UTC, datetime, timedelta

import pytest

from rotator.core.customers.scheduled_settings import append_schedule_step
from rotator.core.keys.model import get_limit_period_start
from rotator.core.target import SafetyThreshold, Target
from tests.support.engine.spending_targets import INEXACT_FOR
from tests.support.tiers import FULL
from tests.unit.engine.customers.payment_shop import (
    CUSTOMERS,
    DAY,
    DECISIONS,
    FASTEST,
    LATE,
    SOON,
    SUPPORT_CASES,
    Customer,
    PaymentShop,
)

DAYS = 365 if FULL else 63


def watch_spending(shop: PaymentShop) -> list[str]:
    """Return a list that collects each request whose result contradicts the shop's own record."""
    year = shop.year
    wrong: list[str] = []

    def who(target: Target) -> Customer:
        return shop.customers[target.name.partition("/")[2]]

    def is_followed(customer: Customer) -> bool:
        """Return whether rotator has polled twice since both the last payment and midnight."""
        midnight = get_limit_period_start("daily", year.now)
        return year.now - customer.changed > 2 * LATE and year.now - midnight > SOON

    def refused(target: Target) -> None:
        customer = who(target)
        shop.done["refused"] += 1
        if shop.left(customer) > FASTEST and is_followed(customer):
            wrong.append(f"{year.now} {customer} is refused, with {shop.left(customer):.2f} left")

    def spends(target: Target, amount: float) -> None:
        customer = who(target)
        over = -shop.left(customer)
        bound = FASTEST * ((year.longest_poll_gap + INEXACT_FOR) / timedelta(hours=1))
        if (over > bound or shop.is_stopped(customer)) and is_followed(customer):
            wrong.append(f"{year.now} {customer} spends {amount:.2f}, {over:.2f} too much")

    year.on_rejection, year.on_spend, year.on_poll = refused, spends, shop.sync
    return wrong


def test_an_increase_survives_only_the_changes_of_plan_that_keep_its_period_and_limit() -> None:
    shop = PaymentShop(seed=1, customers=4)
    year = shop.year
    year.wants = dict.fromkeys(year.wants, FASTEST)
    wrong = watch_spending(shop)
    changes = (
        ("switches plans", "free"),
        ("switches plans", "starter"),
        ("switches plans tomorrow", "day"),
        ("is suspended",),
    )
    for customer, change in zip(shop.customers.values(), changes, strict=True):
        shop.support(customer, "switches plans", "pro")
        shop.support(customer, "gets an increase")
        shop.support(customer, *change)
    year.run_until(year.now + DAY)
    shop.support(shop.customers["p3"], "is resumed")
    year.run_until(year.now + DAY)
    assert not wrong, wrong[:5]
    assert all(shop.spent(name) > 4 for name in shop.customers)


@pytest.mark.slow
@pytest.mark.timeout(7200 if CUSTOMERS < 100 else 0)
@pytest.mark.full
def test_each_customer_can_spend_what_was_paid_for_and_no_more() -> None:
    shop = PaymentShop(seed=int(os.environ.get("ROTATOR_SEED", "1")))
    year = shop.year
    wrong = watch_spending(shop)
    started = year.now
    while year.now < started + DAYS * DAY and not wrong:
        shop.day()
        year.run_until(year.now + DAY, rotate=0.002)
    print(shop.done, year.longest_poll_gap, year.crashes)
    assert not wrong, wrong[:5]
    assert all(shop.done[case] for case in ("refused", "is resumed", *SUPPORT_CASES))
    assert all(shop.done[decision] for some in DECISIONS.values() for decision in some)


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_a_thousand_changes_at_one_midnight_take_a_thousand_calls_and_need_no_release() -> None:
    """Half of the customers downgrade to a limit below last month's spending. The others end."""
    shop = PaymentShop(seed=1, customers=0)
    year, names = shop.year, [f"p{number}" for number in range(1000)]
    shop.group = replace(shop.group, max_ended=SafetyThreshold(count=3))
    shop.groups.configure([shop.group])
    month = datetime(2026, 5, 1, tzinfo=UTC)
    year.harness.clock.advance(month - 6 * LATE - year.now)
    year.wants = dict.fromkeys((f"shop/{name}" for name in names), 4.0)
    shop.secret = {name: {"plan": "pro"} for name in names}

    def write() -> None:
        year.harness.vault.put("secret/shop", shop.secret)
        shop.sync()

    write()
    year.on_poll = shop.sync
    year.run_until(month - 2 * LATE)
    later = (
        {"plan": append_schedule_step("pro", month, "free")},
        {"state": append_schedule_step("active", month, "ended")},
    )
    shop.secret = {name: later[number % 2] for number, name in enumerate(names)}
    write()
    assert shop.done.pop("release"), "a person agreed when it was written"
    year.run_until(month - LATE / 2)
    before = len(year.harness.trail.lines)

    def calls() -> int:
        lines = year.harness.trail.lines[before:]
        return sum(event.name.startswith("key.") for _, event in lines) // 2  # intent and outcome

    year.run_until(month + timedelta(minutes=10))
    assert calls() == len(names)
    year.wants = dict.fromkeys(year.wants, 0.0)
    year.run_until(month + 2 * LATE)
    assert calls() == len(names), "also once OpenRouter's figures are sure"
    assert "release" not in shop.done


def test_a_customer_who_returns_after_months_can_spend_exactly_the_new_credit() -> None:
    """The total exceeds `max_limit`, and the stored usage no longer includes the customer."""
    shop = PaymentShop(seed=1, customers=2)
    year, customer = shop.year, shop.customers["p0"]
    customer.plan, customer.credit, year.wants["shop/p0"] = "credit", 280.0, 20.0
    shop.write(customer)
    year.run_until(year.now + 2 * DAY)
    customer.ends = get_limit_period_start("daily", year.now)
    shop.write(customer)
    year.run_until(year.now + 2 * DAY)
    year.harness.clock.advance(100 * DAY)
    year.run_until(year.now + DAY)
    customer.ends, customer.credit = None, 330.0
    shop.write(customer)
    year.run_until(year.now + DAY)
    assert shop.spent("p0") == pytest.approx(330.0)
