"""The limit that a customer has after a credit, a refund or a refill."""

from datetime import datetime
from math import inf

from rotator.core.customers.credit import compute_pack, compute_unspent_credit, has_balance
from rotator.core.customers.group import Group
from rotator.core.customers.receipts import Payment
from rotator.core.customers.requests import RefusalError
from rotator.core.customers.scheduled_settings import upcoming_changes
from rotator.core.customers.settings import Customer, LimitIncrease
from rotator.core.keys.model import get_limit_period_end


def compute_payment(
    group: Group, customer: Customer, payment: Payment, spent: float | None, now: datetime
) -> float | LimitIncrease | None:
    """Return the new prepaid limit, or else the increase that the customer is to have, if any.

    Raises:
        RefusalError: the payment does not suit the customer's settings or credit.
    """
    until = get_limit_period_end(group.resolve_period(customer), now)
    _validate_terms(group, customer, payment, until, now)
    regular = group.regular_limit(customer)
    if spent is None and not (payment.kind == "credit" and regular > 0):
        raise RefusalError("needs_operator", "a part of the customer's spending is unknown")
    spent = spent or 0.0
    amount = round(payment.amount or 0.0, 6)
    increase = group.effective_increase(customer)
    limit = group.active_limit(customer)
    if payment.kind == "credit":
        limit = max(limit, spent)  # The spending on an earlier plan may exceed the limit.
    elif payment.kind == "refund":
        if amount > (unspent := compute_unspent_credit(group, customer, spent)):
            raise RefusalError("insufficient_credit", f"the unspent credit is only ${unspent:.15g}")
        amount = -amount
    elif until is None:
        limit = spent
    else:
        refill = LimitIncrease(round(spent + regular, 6), until, is_refill=True)
        return refill if refill.limit > (increase.allowance if increase else regular) else increase
    limit = float(round(limit + amount, 6))
    if until is None:
        return limit
    pack = round(compute_pack(group, customer) + amount, 6)
    return LimitIncrease(limit, until, pack=pack) if limit > regular else None


def _validate_terms(
    group: Group, customer: Customer, payment: Payment, until: datetime | None, now: datetime
) -> None:
    """Raise `RefusalError` unless the customer would get what the payment promises."""
    is_prepaid = has_balance(group, customer) and (group.is_prepaid(customer) or not group.plans)
    if group.regular_limit(customer) == inf or not (is_prepaid or until):
        raise RefusalError("plan_mismatch", "the plan is neither prepaid nor a periodic limit")
    kind, expires = ("prepaid", "never") if is_prepaid else ("periodic", "period_end")
    if payment.kind == "credit" and payment.expires != expires:
        raise RefusalError("plan_mismatch", f'the plan is {kind}, so expires must be "{expires}"')
    if payment.kind == "refill" and is_prepaid != bool(payment.amount):
        verb = "needs" if is_prepaid else "takes no"
        raise RefusalError("plan_mismatch", f"the plan is {kind}, so a refill {verb} amount_usd")
    increase = group.effective_increase(customer)
    scheduled = {setting for _, setting, _ in upcoming_changes(customer.schedules, now)}
    if "limit" in scheduled or (increase and increase.until != until):
        message = (
            "an operator has scheduled or increased the limit, which would absorb the payment. "
            "Report it again once `rotator customer list` no longer shows that schedule or increase"
        )
        raise RefusalError("needs_operator", message)
