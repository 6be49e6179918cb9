"""Computes the temporary increases with which ``customer refill`` restores a period's limit."""

from copy import replace
from math import inf

from rotator.core.customers.group import Group
from rotator.core.customers.roster import Roster
from rotator.core.customers.settings import Customer, InvalidSettingError, LimitIncrease
from rotator.core.formatting import format_exact_money, format_utc_day
from rotator.core.model.snapshot import Snapshot
from rotator.core.spending.budget_usage import compute_budget_usage
from rotator.core.spending.target_budgets import build_reported_budget
from rotator.engine.context import Context
from rotator.engine.observation.key_watch import observe_targets_with_listing
from rotator.services.customers.changes import invalid_settings_error


def compute_refills(context: Context, group: Group, roster: Roster) -> dict[str, LimitIncrease]:
    """Return an increase for each customer who has less than the regular limit left.

    Raises:
        InvalidRequestError: a customer cannot be refilled.
        ServiceError: the keys could not be listed.
    """
    observed = observe_targets_with_listing(context, [*group.build_targets(roster)])
    snapshots = {snapshot.target.customer_id: snapshot for snapshot in observed}
    increases = {}
    errors = {}
    for name, customer in roster.customers.items():
        try:
            if increase := _compute_refill(group, customer, snapshots.get(name)):
                increases[name] = increase
        except InvalidSettingError as error:
            errors[name] = str(error)
    if errors:
        raise invalid_settings_error(errors)
    return increases


def _compute_refill(
    group: Group, customer: Customer, snapshot: Snapshot | None
) -> LimitIncrease | None:
    """Return the increase to "spent plus the regular limit", or None if that much is left already."""
    instead = "Choose a limit with `rotator customer set` instead"
    regular = group.resolve_key_settings(replace(customer, limit_increase=None)).limit
    if regular is None or regular == inf:
        raise InvalidSettingError("has no limit to refill")
    budget = build_reported_budget(snapshot) if snapshot is not None else None
    if snapshot is None or budget is None or not budget.is_spending_known():
        raise InvalidSettingError(f"the spending in this period is unknown. {instead}")
    usage = compute_budget_usage(snapshot)
    if usage.resets_at is None:
        raise InvalidSettingError(f"has a lifetime limit, which has no period to refill. {instead}")
    refill = LimitIncrease(
        round(usage.spent_against_limit + regular, 2), usage.resets_at, is_refill=True
    )
    # Also for a limit of 0, with which a refill would add nothing.
    if not 0 < regular < refill.limit:
        return None
    # A customer has only one increase, so a refill must not take away any part of the current one.
    # The sync adds a pack again.
    if (current := group.effective_increase(customer)) is not None:
        if current.allowance >= refill.limit and current.until >= refill.until:
            return None
        if current.allowance > refill.limit or current.until > refill.until:
            raise InvalidSettingError(
                f"would lose the increase that lasts until {format_utc_day(current.until)}. {instead}"
            )
    if group.max_limit is not None and refill.limit > group.max_limit:
        raise InvalidSettingError(
            f"would need a limit of {format_exact_money(refill.limit)}, which is above the group's "
            f"max_limit of {format_exact_money(group.max_limit)}. {instead}"
        )
    return refill
