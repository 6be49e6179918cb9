"""Adds paid credit for ``customer credit``, and finds the credit that other changes discard."""

from collections.abc import Collection, Mapping

from rotator.core.customers.credit import compute_discarded_credit, compute_spent
from rotator.core.customers.group import Group
from rotator.core.customers.receipts import Payment
from rotator.core.customers.requests import CustomerRequest, RefusalError
from rotator.core.customers.roster import Roster
from rotator.core.formatting import format_exact_money
from rotator.engine.context import Context
from rotator.engine.customers.customer_list import CustomerList
from rotator.engine.customers.keys import look_up_spending
from rotator.services.common.connection import Caller, current_operator
from rotator.services.customers.changes import invalid_settings_error
from rotator.wiring import Runtime
lazy from rotator.engine.customers.requests import write_requests
lazy from rotator.services.customers.listing import observe_customers

_CHANGE_PLAN_FIRST = (
    ". `rotator customer list` shows the schedule. Assign the plan with `rotator customer set` "
    "first, which cancels that schedule, and discards a pack if the period changes"
)


def save_payment(
    runtime: Runtime,
    context: Context,
    group: Group,
    name: str,
    payment: Payment,
    reason: str | None,
) -> bool:
    """Save a payment as the customer API does, and return whether it had already counted.

    Raises:
        InvalidRequestError: nothing was changed.
        ServiceError, AuditUnavailableError: the payment may be saved. Repeating it is safe.
    """

    def sync() -> tuple[CustomerList, ...]:
        runtime.customers.sync(context)
        return tuple(own for own in runtime.customers.customer_lists() if own.group == group)

    target = group.build_target(name, runtime.customers.roster(group).customers[name])
    request = CustomerRequest(
        customer_id=name,
        fields={"plan": payment.plan} if payment.plan else {},
        payment=payment,
        snapshot=look_up_spending(context, target),
        by=current_operator(),
        reason=reason,
    )
    [(_, result)] = write_requests(context, group, [request], sync)
    if isinstance(result, RefusalError):
        hint = _CHANGE_PLAN_FIRST if result.code == "credit_would_be_lost" else ""
        raise invalid_settings_error({name: result.message + hint})
    sync()
    return result.is_repeated


def describe_discarded_credit(
    context: Context,
    group: Group,
    ids: Collection[str],
    before: Roster,
    after: Roster,
    caller: Caller,
) -> Mapping[str, str]:
    """Return, by customer, a phrase with the unspent paid credit that a change discards."""
    now = context.clock.now()
    changes = {
        name: (old, new)
        for name, old in before.select(ids).customers.items()
        if (new := after.customers[name]) != old
        and compute_discarded_credit(group, name, old, new, None, now)
    }
    targets = [group.build_target(name, old) for name, (old, _) in changes.items()]
    snapshots = observe_customers(context, targets, caller) if targets else {}
    phrases = {}
    for name, (old, new) in changes.items():
        snapshot = snapshots.get(name)
        if amount := compute_discarded_credit(group, name, old, new, snapshot, now):
            bound = "up to " if compute_spent(group, old, snapshot) is None else ""
            credit = f"{bound}{format_exact_money(amount)} of unspent credit"
            # A balance stays in the list while a prepaid plan is scheduled to return.
            returns = group.includes_prepaid_plan(new.schedules.get("plan"))
            is_paused = returns and group.is_prepaid(old) and not group.is_prepaid(new)
            phrases[name] = (
                f"spending on this plan uses up {credit}" if is_paused else f"discards {credit}"
            )
    return phrases
