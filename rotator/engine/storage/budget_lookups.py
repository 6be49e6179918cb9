"""Stores which budget policy each application's key has, because each lookup costs a request."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from rotator.engine.context import Context, log
from rotator.engine.fleet.caches import BudgetLookups
from rotator.engine.storage.documents import StoredDocument
from rotator.errors import AuditUnavailableError, ServiceError

_MAX_AGE_SECONDS = 4 * 3600
"""Bounds the delay for a change that no policy's key count shows, such as two swapped keys."""


def _decode(document: Mapping[str, Any] | None) -> BudgetLookups:
    with suppress(ValueError, TypeError, KeyError, AttributeError):  # missing or damaged
        rows = (document or {})["targets"].items()
        return {name: (basis, float(at), policy_id) for name, (basis, at, policy_id) in rows}
    return {}


def _encode(lookups: BudgetLookups) -> dict[str, Any]:
    return {"targets": {name: list(lookup) for name, lookup in lookups.items()}}


_DOCUMENT = StoredDocument("spend/guardrails", "spending", _decode, _encode)


def find_budget_lookup(context: Context, target: str, basis: str) -> str | None:
    """Return the policy id from a recent lookup on this basis: "" for no policy, None if unknown."""
    lookups = context.fleet.policies.budget_lookups
    if not lookups:
        with suppress(ServiceError):
            lookups.update(_DOCUMENT.read(context.ledgers))
    known_basis, read_at, policy_id = lookups.get(target, ("", 0.0, ""))
    return policy_id if known_basis == basis and _is_recent(context, read_at) else None


def note_budget_lookup(context: Context, target: str, basis: str, policy_id: str) -> None:
    """Remember a lookup in this process, until `save_budget_lookups` stores it."""
    cache = context.fleet.policies
    lookup = (basis, context.clock.now().timestamp(), policy_id)
    cache.budget_lookups[target] = cache.unsaved_budget_lookups[target] = lookup


def save_budget_lookups(context: Context) -> None:
    """Store the new lookups, and drop the expired ones. A failure only costs later requests."""
    cache = context.fleet.policies
    unsaved, cache.unsaved_budget_lookups = cache.unsaved_budget_lookups, {}

    def merge(stored: BudgetLookups, _: object) -> BudgetLookups:
        return {name: row for name, row in stored.items() if _is_recent(context, row[1])} | unsaved

    try:
        if unsaved:
            _DOCUMENT.update(context, merge)
    except (ServiceError, AuditUnavailableError) as error:
        log.info("failed to store the lookups of guardrail budgets: %s", error)


def _is_recent(context: Context, read_at: float) -> bool:
    return abs(context.clock.now().timestamp() - read_at) < _MAX_AGE_SECONDS
