"""What becomes of a temporary limit increase, and of the pack in it, when the settings change."""

from copy import replace
from math import inf

from rotator.core.customers.group import Group
from rotator.core.customers.roster import Roster
from rotator.core.customers.settings import Customer, LimitIncrease
from rotator.core.target import NEVER_RESETS


def is_downgrade(group: Group, previous: Customer, customer: Customer) -> bool:
    """Return whether the regular limit falls. Plans count as configured now, so an edit does not."""
    return group.regular_limit(customer) < group.regular_limit(group.apply_plan(previous))


def reduce_to_pack(increase: LimitIncrease, spent: float) -> LimitIncrease | None:
    """Return what a downgrade leaves. What was spent of the old plan must not use up the pack."""
    limit = round(min(spent, increase.allowance) + increase.pack, 6)
    return replace(increase, limit=limit) if increase.pack else None


def add_unspent_pack(group: Group, customer: Customer, refill: LimitIncrease) -> LimitIncrease:
    """Return the increase for a refill, whose limit is the spending plus the regular limit."""
    spent = refill.limit - group.regular_limit(customer)
    current = customer.limit_increase
    pack = round(max(0.0, min(current.pack, current.limit - spent)), 6) if current else 0.0
    return LimitIncrease(round(refill.limit + pack, 6), refill.until, pack=pack)


def fit_increase(group: Group, customer: Customer) -> Customer:
    """Return the customer with an increase that suits the current period and regular limit.

    An increase for another period ends, or $100 a month would become $100 a day. An increase
    without a period gets the current one. A pack stays on top of a regular limit that has risen.
    """
    if (increase := customer.limit_increase) is None:
        return customer
    period = group.resolve_period(customer) or NEVER_RESETS
    if increase.period not in (None, period):
        return replace(customer, limit_increase=None)
    limit = increase.limit
    if increase.pack and (regular := group.regular_limit(customer)) < inf:
        limit = max(limit, round(regular + increase.pack, 6))
    return replace(customer, limit_increase=replace(increase, limit=limit, period=period))


def find_downgraded_packs(group: Group, before: Roster, after: Roster) -> list[str]:
    """Return the ids whose pack has survived a downgrade, so that their spending sets the limit."""
    return [
        name
        for name, customer in after.customers.items()
        if customer.limit_increase is not None
        and customer.limit_increase.pack
        and is_downgrade(group, before.customers.get(name, customer), customer)
    ]
