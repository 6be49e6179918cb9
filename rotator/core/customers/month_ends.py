"""Each customer's plan and state at the end of a month, for invoices."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from rotator.core.customers.roster import Roster
from rotator.core.customers.scheduled_settings import evaluate_schedule
from rotator.core.customers.settings import DEFAULT, Customer
from rotator.core.keys.model import get_limit_period_start
from rotator.core.target import AccessState


@dataclass(frozen=True, slots=True)
class Subscription:
    """A customer's plan and state at some time.

    Attributes:
        is_billable: whether the customer belongs in that month's report even without spending.
    """

    plan: str | None
    state: AccessState
    is_billable: bool


Subscriptions = Mapping[str, Subscription]
"""By customer id."""


def list_subscriptions(roster: Roster, at: datetime) -> Subscriptions:
    """Return the subscriptions at a time at which this roster was the stored one."""
    # A subscription that was scheduled to end with the previous month ends on the first day.
    second_day = get_limit_period_start("monthly", at) + timedelta(days=1)

    def describe(customer: Customer) -> Subscription:
        # The roster may lack a scheduled change that was due, if rotator did not run.
        due = {name: evaluate_schedule(name, text, at) for name, text in customer.schedules.items()}
        plan = due.get("plan", customer.plan)
        state = AccessState(due.get("state", customer.access))
        is_billable = AccessState.ACTIVE in (state, customer.access) or customer.since >= second_day
        return Subscription(None if plan == DEFAULT else plan, state, is_billable)

    return {name: describe(customer) for name, customer in roster.customers.items()}


def encode_subscriptions(subscriptions: Subscriptions) -> dict[str, Any]:
    """Return the document to store. It groups the ids, so that it is much smaller than a roster."""
    ids = defaultdict[Subscription, list[str]](list)
    for name, subscription in subscriptions.items():
        ids[subscription].append(name)
    groups = [[one.plan, str(one.state), one.is_billable, names] for one, names in ids.items()]
    return {"customers": groups}


def decode_subscriptions(document: Mapping[str, Any]) -> Subscriptions:
    """Decode a stored document. A damaged one raises `KeyError`, `TypeError` or `ValueError`."""
    return {
        name: Subscription(plan, AccessState(state), is_billable)
        for plan, state, is_billable, names in document["customers"]
        for name in names
    }
