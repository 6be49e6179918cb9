"""A backend's request to change one customer, and the list settings that it stands for."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Literal

from rotator.core.customers.group import Group
from rotator.core.customers.receipts import Payment
from rotator.core.customers.scheduled_settings import (
    append_schedule_step,
    replace_current_value,
    upcoming_changes,
)
from rotator.core.customers.settings import DEFAULT, Customer
from rotator.core.model.snapshot import Snapshot
from rotator.core.target import AccessState
from rotator.structs import Frozen

type RefusalCode = Literal[
    "invalid_request", "unauthorized", "not_found", "unknown_customer", "unknown_key",
    "method_not_allowed", "customer_exists", "id_reused", "plan_mismatch", "insufficient_credit",
    "credit_would_be_lost", "no_key", "list_full", "needs_operator", "invalid_id", "unknown_plan",
    "above_max_limit", "too_many_requests", "internal_error", "unavailable",
]  # fmt: skip


class RefusalError(Exception):
    """A request was not applied. `code` is stable, and `message` quotes no value from it."""

    def __init__(self, code: RefusalCode, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class CustomerRequest(Frozen, kw_only=True):
    """A change of one customer.

    Attributes:
        fields: `leaked`, or the API's fields, with times at midnight UTC.
        discards_credit: whether the request may erase unspent paid credit.
        snapshot: the customer's keys as they were just looked up, if their spending matters.
        by: who made the request, for the audit trail.
        reason: an operator's reason, for the audit trail.
    """

    customer_id: str
    fields: Mapping[str, Any] = frozendict()
    is_new: bool = False
    payment: Payment | None = None
    discards_credit: bool = False
    snapshot: Snapshot | None = None
    by: str = "api"
    reason: str | None = None

    def describe(self) -> str:
        """Return what the request changes, for the audit trail."""
        fields = dict(self.fields)
        if fields.get("ends_at"):
            fields["ends_at"] = f"{fields['ends_at']:%Y-%m-%d}"
        if fields.get("next_plan"):
            fields["next_plan"] = "{plan} from {at:%Y-%m-%d}".format_map(fields["next_plan"])
        if self.is_new:
            fields = {"state": AccessState.ACTIVE, **fields}
        if (payment := self.payment) is not None:
            fields |= {payment.kind: payment.amount or "plan", "id": payment.id}
        if self.discards_credit:
            fields["discard_credit"] = "true"
        detail = " ".join(f"{name}={value}" for name, value in fields.items())
        return f"{detail} ({self.reason})" if self.reason else detail


def build_settings(
    group: Group, customer: Customer, fields: Mapping[str, Any], now: datetime
) -> dict[str, Any]:
    """Return the list settings for a request's fields.

    The list couples a value and its schedule, but the fields are independent, because a backend's
    events arrive in any order.

    Raises:
        RefusalError: the group does not offer such a setting.
    """
    settings = {"leaked": fields["leaked"]} if "leaked" in fields else {}
    next_plan = fields.get("next_plan")
    if {fields.get("plan"), next_plan and next_plan["plan"]} - {None, *group.plans}:
        plans = f"only the plans {', '.join(group.plans)}" if group.plans else "no plans"
        raise RefusalError("unknown_plan", f"the group has {plans}")
    if "limit_usd" in fields:
        if group.plans:
            raise RefusalError("invalid_request", "only a group without plans takes limit_usd")
        limit = fields["limit_usd"]
        settings["limit"] = replace_current_value("limit", limit, customer.schedules, now)
    if fields.keys() & {"state", "ends_at"}:
        settings["state"] = _build_state(customer, fields, now)
    plan = fields.get("plan", customer.plan or DEFAULT)
    if next_plan:
        settings["plan"] = append_schedule_step(plan, next_plan["at"], next_plan["plan"])
    elif "next_plan" in fields and "plan" in customer.schedules:
        settings["plan"] = plan
    elif "plan" in fields:
        settings["plan"] = replace_current_value("plan", plan, customer.schedules, now)
    return settings


def _build_state(customer: Customer, fields: Mapping[str, Any], now: datetime) -> str:
    """Return the `state` setting. It keeps what an operator has scheduled before the end."""
    state = str(fields.get("state", customer.access))
    upcoming = upcoming_changes(customer.schedules, now)
    steps = [(day, value) for day, setting, value in upcoming if setting == "state"]
    if "ends_at" in fields:
        steps = [(day, value) for day, value in steps if value != AccessState.ENDED]
        if (end := fields["ends_at"]) is not None:
            steps = [*(step for step in steps if step[0] < end), (end, AccessState.ENDED)]
    for day, value in steps if state != AccessState.ENDED else ():
        state = append_schedule_step(state, day, value)
    return state
