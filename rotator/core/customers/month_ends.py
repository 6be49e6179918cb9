"""Each customer's plan and state at the end of a month, for invoices."""

from collections import defaultdict
from collections.abc import Container, Mapping
from datetime import datetime, timedelta
from typing import Any

from rotator.core.customers.roster import Roster
from rotator.core.customers.scheduled_settings import parse_schedule
from rotator.core.customers.settings import DEFAULT, Customer
from rotator.core.keys.model import get_limit_period_start
from rotator.core.target import AccessState
from rotator.structs import Frozen


class Subscription(Frozen):
    """A customer's plan and state at some time.

    Attributes:
        is_billable: whether the customer belongs in that month's report even without spending.
        is_listed: whether the customer list has the customer. A roster also keeps those who have left.
    """

    plan: str | None
    state: AccessState
    is_billable: bool
    is_listed: bool


Subscriptions = Mapping[str, Subscription]
"""By customer id."""


def list_subscriptions(
    roster: Roster, written_at: datetime, listed: Container[str], at: datetime
) -> Subscriptions:
    """Return the subscriptions at a time at which this roster was the stored one."""
    # A subscription that was scheduled to end with the previous month ends on the first day.
    second_day = get_limit_period_start("monthly", at) + timedelta(days=1)

    def describe(customer: Customer, *, is_listed: bool) -> Subscription:
        plan, state, since = customer.plan, customer.access, customer.since
        # The roster may lack a scheduled change that was due, or have it late, if rotator did not run.
        for name, text in customer.schedules.items():
            for starts_at, value in list(parse_schedule(name, text))[1:]:
                if name == "plan" and written_at < starts_at <= at:
                    plan = value
                elif (
                    name == "state"
                    and starts_at <= at
                    and (written_at < starts_at or value == state)
                ):
                    state, since = AccessState(value), starts_at
        is_billable = state is AccessState.ACTIVE or since >= second_day
        return Subscription(None if plan == DEFAULT else plan, state, is_billable, is_listed)

    return {name: describe(one, is_listed=name in listed) for name, one in roster.customers.items()}


def encode_subscriptions(subscriptions: Subscriptions) -> dict[str, Any]:
    """Return the document to store. It groups the ids, so that it is much smaller than a roster."""
    ids = defaultdict[Subscription, list[str]](list)
    for name, subscription in subscriptions.items():
        ids[subscription].append(name)
    groups = [
        [one.plan, str(one.state), one.is_billable, one.is_listed, names]
        for one, names in ids.items()
    ]
    return {"customers": groups}


def decode_subscriptions(document: Mapping[str, Any]) -> Subscriptions:
    """Decode a stored document. A damaged one raises `KeyError`, `TypeError` or `ValueError`."""
    return {
        name: Subscription(plan, AccessState(state), is_billable, is_listed)
        for plan, state, is_billable, is_listed, names in document["customers"]
        for name in names
    }
