"""Recognizes that enforcing the configured limit stops or restarts a key's spending.

A limit from OpenRouter's console looks the same as one from an earlier configuration, so the
messages never say who set it. They name no customer or key, so that the incidents of a changed plan
share one notification.
"""

from __future__ import annotations

from math import inf

from rotator.core.formatting import format_limit
from rotator.core.keys.model import IssuedKey, KeyLimit
from rotator.core.model.actions import Finding, SetKeyLimit
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.limits import (
    Budget,
    count_against_limit,
    floor_to_cents,
    get_enforced_budget,
)
from rotator.core.spending.thresholds import advise_higher_limit

_CONSOLE_NOTE = "A change in OpenRouter's console does not last."


def check_restored_limit(snapshot: Snapshot, action: SetKeyLimit) -> Finding | None:
    """Return the incident to report once the limit is set, or None if the change is routine."""
    key = snapshot.find_key(action.key)
    budget = get_enforced_budget(snapshot)
    if key is None or budget is None:
        return None
    before = KeyLimit(key.limit, key.limit_reset, key.include_byok_in_limit)
    is_served = snapshot.ledger.find_retiring_key(key.hash) is None
    was_higher = (inf if key.limit is None else key.limit) > budget.limit_amount
    if is_served and was_higher and budget.is_exhausted() and not key.is_limit_exhausted:
        detail = (
            f"rotator lowered the served key's limit from {_format(before)} to enforce the "
            f"configured {_format(budget.limit)}, which is spent, so paid requests are rejected. "
            f"{_CONSOLE_NOTE} {advise_higher_limit(snapshot)}"
        )
        return Finding(Reason.LIMIT_DIFFERS, detail, key.hash)
    if key.limit == 0 and action.limit.amount != 0 and _has_spent_a_cent(key, before, budget):
        detail = (
            f"rotator raised {'the served' if is_served else 'an old'} key's limit from $0 to "
            f"{_format(action.limit)} to match the configuration, so the key can spend again. "
            f"{_CONSOLE_NOTE} To stop the key, {_advise_stop(snapshot, is_served=is_served)}."
        )
        return Finding(Reason.LIMIT_DIFFERS, detail, key.hash)
    return None


def _has_spent_a_cent(key: IssuedKey, own_limit: KeyLimit, budget: Budget) -> bool:
    """Return whether the key has spent too much for an exhausted budget to explain a limit of 0."""
    # The budget ignores outdated figures after a reset, but a new plan may have changed its period.
    amounts = (budget.spent_by_key.get(key.hash), count_against_limit(own_limit, key))
    return all(floor_to_cents(amount or 0.0) for amount in amounts)


def _advise_stop(snapshot: Snapshot, *, is_served: bool) -> str:
    if not is_served:
        return "use `rotator retire`"
    if snapshot.target.is_customer:
        return "use `rotator customer suspend`"
    return "set the target's `key.limit` to 0"


def _format(limit: KeyLimit) -> str:
    return "unlimited" if limit.amount is None else format_limit(limit.amount, limit.reset)
