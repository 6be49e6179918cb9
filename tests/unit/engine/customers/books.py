"""A shop's own books of what each customer has paid and spent, in whole cents.

The books follow the manual's rules, and import nothing from rotator, so that they cannot share a
mistake with it.
"""

from dataclasses import dataclass, replace
from datetime import date, timedelta

PLANS = {
    "free": (500, "monthly"),
    "basic": (2000, "monthly"),
    "pro": (5000, "monthly"),
    "team": (2000, "weekly"),
    "credit": (0, "never"),
    "credit-plus": (0, "never"),
}
"""Each plan's limit and period. The plans that never reset are prepaid."""
MAX_LIMIT = 200_000


@dataclass(frozen=True)
class Order:
    """A request of the shop's backend.

    Attributes:
        kind: "credit", "refund", "refill", or "change" for a request without a payment.
        next_plan: the day and the plan of a scheduled change, or () to cancel that change.
    """

    customer: str
    kind: str
    id: str | None = None
    cents: int | None = None
    expires: str | None = None
    plan: str | None = None
    next_plan: tuple[date, str] | tuple[()] | None = None
    state: str | None = None
    discard_credit: bool = False

    @property
    def terms(self):
        return self.kind, self.cents, self.expires, self.plan

    def __repr__(self):
        given = ((name, value) for name, value in vars(self).items() if value not in (None, False))
        return f"Order({', '.join(f'{name}={value!r}' for name, value in given)})"


class RefusedError(Exception):
    """The books refuse an order. The argument is the API's error code."""


def find_period_start(period, day):
    starts = {"monthly": day.replace(day=1), "weekly": day - timedelta(days=day.weekday())}
    return starts.get(period, date.min)


def find_period_end(period, day):
    if period == "never":
        return date.max
    length = timedelta(days=31 if period == "monthly" else 7)
    return find_period_start(period, find_period_start(period, day) + length)


@dataclass(frozen=True)
class Account:
    """One customer's page in the books.

    Attributes:
        allowance: the part of the limit that is not paid credit, and is spent first.
        paid: the rest of the limit, which is a pack or a prepaid balance.
        waiting: a prepaid balance that returns with the scheduled plan.
        charges: the day and the amount of all spending.
        payments: the id and the terms of each payment that has counted.
    """

    today: date
    plan: str
    allowance: int
    paid: int = 0
    waiting: int = 0
    state: str = "active"
    next_plan: tuple[date, str] | tuple[()] = ()
    charges: tuple[tuple[date, int], ...] = ()
    payments: frozenset = frozenset()

    @property
    def period(self):
        return PLANS[self.plan][1]

    @property
    def is_prepaid(self):
        return self.period == "never"

    @property
    def limit(self):
        return self.allowance + self.paid

    @property
    def spent(self):
        start = find_period_start(self.period, self.today)
        return sum(cents for day, cents in self.charges if day >= start)

    @property
    def credit(self):
        return max(0, self.paid - max(0, self.spent - self.allowance))

    def spend(self, cents):
        return replace(self, charges=(*self.charges, (self.today, cents)))

    def advance_to(self, day):
        """Return the account on a later day, after the resets and the scheduled change."""
        account = self
        if self.next_plan and self.next_plan[0] <= day:
            changed_on, plan = self.next_plan
            account = replace(self, next_plan=()).advance_to(changed_on)._change_plan(plan)
            account = replace(account, waiting=0)
        if day >= find_period_end(account.period, account.today):
            account = replace(account, allowance=PLANS[account.plan][0], paid=0)
        return replace(account, today=day)

    def book(self, order):
        """Return the account after an order, and "saved", "repeated" or the refusal's code."""
        if terms := dict(self.payments).get(order.id):
            return self, "repeated" if terms == order.terms else "id_reused"
        try:
            return self._apply(order), "saved"
        except RefusedError as refusal:
            return self, str(refusal)

    def _apply(self, order):
        account = replace(self, state=order.state or self.state)
        if order.plan:
            account = account._change_plan(order.plan)
        if order.next_plan is not None:
            account = replace(account, next_plan=order.next_plan)
        erases_credit = self.credit > 0 and (
            account.period != self.period or account._erased_on() < self._erased_on()
        )
        if not (account.next_plan and PLANS[account.next_plan[1]][1] == "never"):
            lifetime_spent = sum(cents for _, cents in self.charges)
            erases_credit |= account.waiting > lifetime_spent
            account = replace(account, waiting=0)
        if order.id:
            erases_credit |= order.kind == "refill" and account.is_prepaid and account.credit > 0
            account = account._pay(order)
            is_purchase = order.cents and order.kind != "refund"
            erases_credit |= bool(is_purchase) and account._erased_on() < date.max
        if erases_credit and not order.discard_credit:
            raise RefusedError("credit_would_be_lost")
        return account

    def _erased_on(self):
        """Return the day on which the scheduled plan would erase credit that has not expired."""
        day, plan = self.next_plan or (date.max, self.plan)
        is_early = day < find_period_end(self.period, self.today)
        return day if is_early and PLANS[plan][1] != self.period else date.max

    def _change_plan(self, plan):
        limit, period = PLANS[plan]
        if period != self.period:
            balance = self.paid if self.is_prepaid else self.waiting
            if period == "never":
                return replace(self, plan=plan, allowance=0, paid=balance, waiting=0)
            return replace(self, plan=plan, allowance=limit, paid=0, waiting=balance)
        allowance = self.allowance
        if limit < PLANS[self.plan][0]:
            # What was spent of the former plan must not use up the pack.
            allowance = min(allowance, self.spent) if self.paid else 0
        return replace(self, plan=plan, allowance=max(allowance, limit))

    def _pay(self, order):
        allowance = self.allowance
        if order.kind == "credit":
            if (order.expires == "never") != self.is_prepaid:
                raise RefusedError("plan_mismatch")
            paid = self.paid + order.cents
            overspent = max(0, self.spent - self.limit)
            if self.is_prepaid:
                paid += overspent
            else:
                allowance += overspent
        elif order.kind == "refund":
            if order.cents > self.credit:
                raise RefusedError("insufficient_credit")
            paid = self.paid - order.cents
        elif self.is_prepaid != bool(order.cents):
            raise RefusedError("plan_mismatch")
        elif self.is_prepaid:
            paid = self.spent + order.cents
        else:
            allowance = self.spent + PLANS[self.plan][0]
            paid = self.credit
        if allowance + paid - (self.spent if self.is_prepaid else 0) > MAX_LIMIT:
            raise RefusedError("above_max_limit")
        payments = self.payments | {(order.id, order.terms)}
        return replace(self, allowance=allowance, paid=paid, payments=payments)
