"""Builds the API's description of a customer from the daemon's memory."""

from math import inf
from typing import cast

from rotator.core.customers.credit import compute_unspent_credit
from rotator.core.customers.group import Group
from rotator.core.customers.scheduled_settings import find_scheduled_end, upcoming_changes
from rotator.core.customers.settings import DEFAULT, Customer
from rotator.core.formatting import format_timestamp
from rotator.core.keys.model import get_limit_period_end
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, CustomerRef
from rotator.daemon.controller.state import DaemonState
from rotator.engine.customers.customer_list import find_customer_list
from rotator.web.allowance import find_latest_usage
from rotator.web.api import schemas
from rotator.web.customer_status import CustomerStatus, get_customer_status

_PENDING_REASONS: dict[Reason, schemas.PendingReason] = {
    Reason.UNKNOWN_CUSTOMER: "being_created",
    Reason.BEING_CREATED: "being_created",
    Reason.BEING_DISABLED: "being_disabled",
    Reason.BEING_REPLACED: "being_replaced",
    Reason.STOP_DEFERRED: "stop_deferred",
    Reason.REPLACEMENT_DEFERRED: "replacement_deferred",
    Reason.ENTRY_REFUSED: "entry_refused",
}


def find_settings(state: DaemonState, customer: CustomerRef) -> Customer | None:
    own = find_customer_list(state.find_customer_lists(customer.group), customer.customer_id)
    return own.roster.customers[customer.customer_id] if own else None


def describe_customer(
    state: DaemonState,
    group: Group,
    customer_id: str,
    list_version: int = 0,
    *,
    awaits_remainder: bool = True,
) -> schemas.Customer:
    """Return a customer, who is pending until the given version of the list is in effect."""
    customer = CustomerRef(group.name, customer_id)
    now = state.clock.now()
    # The status is read last, so that it reports newer settings as pending.
    accepted = find_settings(state, customer)
    status = get_customer_status(state, str(customer), awaits_change=True)
    settings = accepted or Customer(AccessState.ACTIVE, now)
    problem, pending = _classify_problem(status, settings)
    is_outdated = (status.list_version or 0) < list_version
    if is_outdated or (pending is None and accepted != find_settings(state, customer)):
        pending = schemas.Pending(
            "being_changed" if accepted else "being_created", needs_operator=False
        )
    limit = group.active_limit(settings)
    resets_at = get_limit_period_end(group.resolve_period(settings), now)
    spent = spent_as_of = None
    if latest := find_latest_usage(state, str(customer)):
        usage, spent_as_of = latest
        if usage.has_advance and awaits_remainder and status.access is AccessState.ACTIVE:
            pending = pending or schemas.Pending("advance", needs_operator=False)
        if limit == inf:
            spent = usage.spent_this_month
        elif resets_at is None:
            spent = usage.lifetime_spent
        elif usage.resets_at == resets_at:  # Otherwise the figure is for another period.
            spent = usage.spent_against_limit
    credit = compute_unspent_credit(group, settings, spent)
    plans = (
        schemas.NextPlan(None if plan == DEFAULT else plan, str(format_timestamp(day)))
        for day, setting, plan in upcoming_changes(settings.schedules, now)
        if setting == "plan"
    )
    return schemas.Customer(
        id=customer_id,
        state=cast("schemas.State | None", status.access),
        plan=settings.plan,
        key_hash=status.key,
        spent_usd=None if spent is None else round(spent, 6),
        limit_usd=limit if accepted and limit < inf else None,
        resets_at=format_timestamp(resets_at) if accepted else None,
        credit_usd=None if credit and spent is None else credit,
        spent_as_of=None if spent is None else format_timestamp(spent_as_of),
        ends_at=format_timestamp(find_scheduled_end(settings.schedules, now)),
        next_plan=next(plans, None),
        problem=problem,
        pending=pending,
    )


def _classify_problem(
    status: CustomerStatus, settings: Customer
) -> tuple[schemas.Problem | None, schemas.Pending | None]:
    """Return the status's finding as an obstacle, or as a change that is not in effect."""
    if status.problem is None or str(status.problem.reason) == settings.access:
        return None, None
    reason = status.problem.reason
    if reason not in _PENDING_REASONS:
        return schemas.Problem(reason, reason.meaning), None
    has_key = reason is Reason.BEING_CREATED and status.key is not None
    pending = "being_changed" if has_key else _PENDING_REASONS[reason]
    return None, schemas.Pending(pending, status.needs_operator)
