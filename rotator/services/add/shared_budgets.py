"""Refuses a limit with which an application could spend more than its guardrail allows today."""

from contextlib import suppress

from rotator.core.formatting import format_limit, format_limit_argument
from rotator.core.keys.attachments import AttachmentKind
from rotator.core.keys.model import IssuedKey, KeyLimit
from rotator.core.spending.guardrail_budgets import select_budget_policy
from rotator.engine.observation.permissions import PROBE_TIMEOUT_SECONDS
from rotator.errors import ServiceError
from rotator.ports import KeyIssuer
from rotator.services.add.model import AddPlan
from rotator.services.common.errors import ChangeRefusedError


def require_limits_within_budgets(plan: AddPlan, issuer: KeyIssuer) -> None:
    """Raise `ChangeRefusedError` if a first limit exceeds a shared budget of the same period."""
    for target in plan.targets:
        limit = target.limit
        if limit is None or limit.previous[0] is not None or target.key is None:
            continue  # Only keys without a limit share a budget.
        budget = _fetch_shareable_budget(issuer, target.key)
        if (
            budget
            and budget.amount
            and budget.reset == limit.reset
            and budget.amount < limit.amount
        ):
            argument = format_limit_argument(f"{budget.amount:.15g}", budget.reset)
            raise ChangeRefusedError(
                f"the keys of {target.name} share a guardrail's budget of "
                f"{format_limit(budget.amount, budget.reset)}: use `--limit {argument}`, or raise "
                "that budget at OpenRouter first. A limit ends the sharing, so each rotation would "
                f"refill the budget, up to {format_limit(limit.amount, limit.reset)}"
            )


def _fetch_shareable_budget(issuer: KeyIssuer, key: IssuedKey) -> KeyLimit | None:
    """Return the budget of a key's own policy, or None if there is none or it cannot be read."""
    with suppress(ServiceError):
        policies = issuer.list_policies(key.workspace_id, PROBE_TIMEOUT_SECONDS)
        if own := [policy for policy in policies if policy.budget and not policy.is_default]:
            assignment = issuer.policy_assignment(
                key.hash, AttachmentKind.BUDGET_POLICY, key.workspace_id, PROBE_TIMEOUT_SECONDS
            )
            policy = select_budget_policy(own, assignment)
            return policy.budget if policy else None
    return None
