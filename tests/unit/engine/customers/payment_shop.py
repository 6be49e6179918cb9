"""A simulated shop whose customers buy plans and prepaid credit."""

import os
import random
from copy import replace
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Any

from rotator.core.customers.group import CustomerPlan
from rotator.core.customers.scheduled_settings import append_schedule_step
from rotator.core.customers.settings import LimitIncrease
from rotator.core.keys.model import get_limit_period_start
from rotator.core.target import SafetyThreshold
from tests.unit.engine.customers.shop import MOST, Shop

CUSTOMERS = int(os.environ.get("ROTATOR_CUSTOMERS", "12"))
DAY = timedelta(days=1)
PLANS = {
    "free": (5.0, "monthly"),
    "day": (5.0, "daily"),
    "starter": (5.0, "never"),
    "pro": (50.0, "monthly"),
}
DECISIONS = {
    "free": ["tries", "tries", "upgrades", "buys credit", "renews"],
    "pro": ["upgrades", "downgrades", "cancels", "buys credit from the next month on"],
    "day": ["upgrades", "downgrades"],
    "starter": ["upgrades", "buys credit"],
    "credit": ["buys credit"],
}
SUPPORT_CASES = ["gets an increase", "switches plans", "switches plans tomorrow", "is suspended"]
FASTEST = 0.5
"""The most that a customer spends per hour, in US dollars."""
LATE = timedelta(hours=1 if CUSTOMERS < 100 else 4)
"""How long a change may take to apply, because it waits for the next poll."""
SOON = timedelta(minutes=6)
"""The same bound around midnight, when polls are more frequent."""


@dataclass
class Customer:
    """The shop's record of everything that a customer has paid for."""

    name: str
    changed: datetime
    plan: str = "free"
    then: tuple[datetime, str] | None = None
    ends: datetime | None = None
    credit: float = 0.0
    renews: int | None = None
    is_suspended: bool = False
    increase: LimitIncrease | None = None
    increase_period: str = ""
    regular_limit: float = 0.0

    def plan_at(self, now: datetime) -> str:
        return self.plan if self.then is None or now < self.then[0] else self.then[1]

    def terms_at(self, now: datetime) -> tuple[float, str]:
        """Return the limit and its period. Forget an increase that has ended by then."""
        limit, period = PLANS.get(self.plan_at(now), (self.credit, "never"))
        is_ended = period != self.increase_period or limit < self.regular_limit
        if self.increase and (self.increase.until <= now or is_ended):
            self.increase = None
        self.regular_limit = limit
        limit = max(limit, self.increase.limit if self.increase else 0.0)
        return (min(limit, MOST) if self.plan_at(now) in PLANS else limit), period

    def settings(self) -> dict[str, Any]:
        plan = self.plan if self.then is None else append_schedule_step(self.plan, *self.then)
        state = "suspended" if self.is_suspended else "active"
        if self.ends is not None:
            state = append_schedule_step(state, self.ends, "ended")
        bought = {"limit": self.credit} if "credit" in plan else {}
        return {"state": state, "plan": plan, **bought}


class PaymentShop(Shop):
    """A shop that sells plans, prepaid credit, and billing months that start on any day."""

    def __init__(self, seed: int, customers: int = CUSTOMERS) -> None:
        super().__init__(seed)
        names = [f"p{number}" for number in range(customers)]
        pace = random.Random(seed)
        self.year.crash_rate = 0  # so that the bounds are exact
        self.year.poll_interval = LATE
        self.year.saves_usage = True  # saved usage determines the remaining credit above max_limit
        if CUSTOMERS >= 100:  # each listing takes a second
            self.year.midnight_window = timedelta(minutes=5), timedelta(minutes=20)
        self.year.wants = {f"shop/{name}": pace.uniform(0.01, FASTEST) for name in names}
        self.customers = {name: Customer(name, self.year.now) for name in names}
        plans = {name: CustomerPlan(*terms) for name, terms in PLANS.items()}
        self.group = replace(
            self.group,
            plans={**plans, "credit": CustomerPlan(prepaid=True, policy="fast")},
            max_ended=SafetyThreshold(share=1.0),
        )
        self.groups.configure([self.group])
        self.again: list[tuple[datetime, str]] = []
        self.secret = {}
        for customer in self.customers.values():
            self.pay(customer, "signs up")
        self.write(*self.customers.values())

    def change(self, what: str) -> None:
        """Do nothing, because only customers initiate changes in this simulation."""

    def spent(self, name: str, since: date = date.min) -> float:
        return sum(
            amount for day, amount in self.year.spent[f"shop/{name}"].items() if day >= since
        )

    def left(self, customer: Customer) -> float:
        """Return the remainder of what a customer has paid for."""
        now = self.year.now
        limit, period = customer.terms_at(now)
        if self.is_stopped(customer):
            return 0.0
        starts = {"daily": now.date(), "monthly": now.date().replace(day=1), "never": date.min}
        return limit - self.spent(customer.name, starts[period])

    def is_stopped(self, customer: Customer) -> bool:
        has_ended = customer.ends is not None and customer.ends <= self.year.now
        return has_ended or customer.is_suspended

    def support(self, customer: Customer, what: str, plan: str = "free") -> None:
        """Handle one of `SUPPORT_CASES`, or a customer who "is resumed"."""
        now = self.year.now
        tomorrow = datetime.combine((now + DAY).date(), time(), UTC)
        limit, period = customer.terms_at(now)
        if what == "gets an increase":
            if customer.plan_at(now) in PLANS and limit + 20.0 > MOST:
                return  # Only prepaid credit may exceed the cap.
            customer.increase = LimitIncrease(limit + 20.0, tomorrow + 9 * DAY)
            customer.increase_period = period
            increases = {customer.name: customer.increase}
            self.groups.write_settings(self.context, self.group, {customer.name: {}}, increases)
        elif what == "switches plans":
            customer.plan, customer.then = plan, None
        elif what == "switches plans tomorrow":
            customer.plan, customer.then = customer.plan_at(now), (tomorrow, plan)
        else:
            customer.is_suspended = what == "is suspended"
        customer.changed = now
        self.done[what] += 1
        self.write(customer)

    def pay(self, customer: Customer, what: str) -> None:
        """Apply a payment event. The resulting state is written now, and again later."""
        now, rng = self.year.now, self.rng
        month = get_limit_period_start("monthly", get_limit_period_start("monthly", now) + 32 * DAY)
        customer.plan, customer.then = (
            customer.plan_at(now),
            customer.then if customer.then and customer.then[0] > now else None,
        )
        if what == "tries":
            customer.plan, customer.then = "pro", None
            customer.ends = datetime.combine((now + 14 * DAY).date(), time(), UTC)
        elif what == "upgrades":
            customer.plan, customer.then, customer.ends = "pro", None, None
        elif what == "downgrades":
            customer.then = month, "free"
        elif what == "cancels":
            customer.ends = month
        elif what == "buys credit from the next month on":
            customer.then, customer.ends, customer.credit = (month, "credit"), None, 0.0
        elif what == "buys credit":
            if customer.plan != "credit":
                customer.credit = self.spent(customer.name)
            customer.plan, customer.then, customer.ends = "credit", None, None
            customer.credit += 20.0
        elif what == "renews":
            customer.plan, customer.then, customer.ends = "credit", None, None
            customer.credit = self.spent(customer.name) + PLANS["pro"][0]
        customer.changed = now
        self.done[what] += 1
        self.again.append((now + rng.uniform(0, 3) * DAY, customer.name))

    def write(self, *customers: Customer) -> None:
        for customer in customers:
            customer.terms_at(self.year.now)  # An ended increase does not return with its plan.
        self.secret.update({customer.name: customer.settings() for customer in customers})
        self.year.harness.vault.put("secret/shop", self.secret)
        self.sync()

    def day(self) -> None:
        """Start a day: renew billing months, apply customers' decisions, and redeliver events."""
        now = self.year.now
        for customer in self.customers.values():
            if (
                customer.renews == now.day
                and customer.plan_at(now) == "credit"
                and customer.ends is None
            ):
                self.pay(customer, "renews")
        self.write(
            *(candidate for candidate in self.customers.values() if candidate.changed == now)
        )
        for customer in self.rng.sample(
            [*self.customers.values()], max(2, len(self.customers) // 250)
        ):
            plan = customer.plan_at(now)
            if customer.ends is not None and customer.ends <= now:
                plan = "free"  # they come back
            decision = self.rng.choice(DECISIONS[plan])
            if decision == "renews":
                customer.renews = self.rng.randint(2, 28)
            if customer.renews is None or decision == "renews":
                self.pay(customer, decision)
                self.write(customer)
        for customer in self.customers.values():
            if customer.is_suspended and self.rng.random() < 0.5:
                self.support(customer, "is resumed")
        customer = self.rng.choice([*self.customers.values()])
        for case in self.rng.sample(SUPPORT_CASES, 2):
            self.support(customer, case, self.rng.choice([*PLANS]))
        self.write(*(self.customers[name] for at, name in self.again if at <= now))
        self.again = [(at, name) for at, name in self.again if at > now]
