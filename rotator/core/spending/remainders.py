"""Keys that have only a part of their target's limit, and the ledger entries that restore it.

A configured limit needs no entry while it lasts (`limits`). But it may leave the configuration,
and `console_limits` then restores the whole amount from the entry.

Without a configured limit, a new key inherits the whole console limit or guardrail's budget. A
customer can cause that with a report, so the successor of a reported key carries the remainder.
"""

from collections.abc import Mapping
from copy import replace

from rotator.core.keys.model import IssuedKey, KeyLimit, clamp_limit, get_limit_period_end
from rotator.core.ledger.console_limits import (
    NO_RESET,
    LoweredLimit,
    find_lowered_limit,
    with_whole_amount,
)
from rotator.core.model.actions import NeedGuardrailBudget, NeedKeyLookup
from rotator.core.model.snapshot import Snapshot
from rotator.core.spending.advances import gives_advance, is_settling
from rotator.core.spending.limits import is_adjustable
from rotator.core.spending.target_budgets import (
    build_budget,
    build_enforced_budget,
)


def build_configured_entries(
    snapshot: Snapshot, limits: Mapping[str, KeyLimit]
) -> dict[str, LoweredLimit | None]:
    """Return the entries that follow from keys' limits, by hash. None removes an entry."""
    if snapshot.target.key.limit is None:
        return {}
    return {
        key.hash: _build_configured_entry(snapshot, limits[key.hash])
        for key in snapshot.ledger.list_tracked_keys()
        if key.hash in limits and is_adjustable(snapshot, key)
    }


def _build_configured_entry(snapshot: Snapshot, limit: KeyLimit) -> LoweredLimit | None:
    whole = clamp_limit(snapshot.target.key.limit)
    if limit.amount is None or whole is None or limit.amount >= whole:
        return None
    is_advance = limit.amount > 0 and gives_advance(snapshot)
    if limit.reset is None and not is_advance:
        return None  # The remainder of a lifetime limit is final.
    until = get_limit_period_end(limit.reset, snapshot.earliest_now) or NO_RESET
    return LoweredLimit(
        limit.amount, whole, limit.reset, until, True, was_configured=True, is_advance=is_advance
    )


def build_new_key_entry(snapshot: Snapshot, key: IssuedKey) -> LoweredLimit | None:
    """Return the entry of the served key's successor, or None if that has its whole limit."""
    if not _carries_remainder(snapshot) or key.limit is None:
        return _build_configured_entry(snapshot, key.own_limit)
    was_unlimited = _find_own_limit(snapshot) is None
    # A recovery may fail to read the budget. Any other amount then counts as an edited budget,
    # which removes the key's limit.
    whole = (_find_carried_limit(snapshot) or key.own_limit).amount or 0.0
    if key.limit >= whole and not was_unlimited:
        return None
    until = get_limit_period_end(key.limit_reset, snapshot.earliest_now) or NO_RESET
    return LoweredLimit(
        key.limit, whole, key.limit_reset, until, True, was_unlimited, is_advance=key.limit > 0
    )


def _carries_remainder(snapshot: Snapshot) -> bool:
    """Return whether a customer's leaked key is to be replaced, and has no configured limit."""
    served = snapshot.served
    return snapshot.target.inherits_remainder and served is not None and served.compromised


def _find_carried_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return the whole console limit or guardrail's budget, if the served key has one."""
    if own := _find_own_limit(snapshot):
        return own if own.amount and own.reset else None  # A lifetime limit is a remainder already.
    budget = snapshot.guardrail_budget or _find_recorded_limit(snapshot)
    return budget if budget and budget.amount else None


def _find_own_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return the served key's console limit, disregarding rotator's change and any top-up."""
    served = snapshot.served
    if served is None or (key := snapshot.find_served_key() or served.terms) is None:
        return None
    whole = with_whole_amount(snapshot.ledger, served.hash, key)
    if whole.limit is None:
        return None
    return KeyLimit(whole.limit, whole.limit_reset, whole.include_byok_in_limit)


def _find_recorded_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return the whole limit in the served key's entry, or None without an entry."""
    key = snapshot.find_served_key()
    if key is None or (entry := find_lowered_limit(snapshot.ledger, key.hash)) is None:
        return None
    return KeyLimit(entry.whole, entry.reset, key.include_byok_in_limit)


def request_remainder_reads(snapshot: Snapshot) -> tuple[NeedKeyLookup | NeedGuardrailBudget, ...]:
    """Return the reads behind the limit of a reported key's successor. None of them has to succeed."""
    if not (is_settling(snapshot) and snapshot.may_read_values):
        return ()
    hashes = (key.hash for key in snapshot.ledger.list_tracked_keys())
    unread = [key_hash for key_hash in hashes if snapshot.find_lookup(key_hash) is None]
    if unread and not snapshot.has_failed_optional_lookup:
        return tuple(NeedKeyLookup(key_hash, is_optional=True) for key_hash in unread)
    is_known = (
        _find_own_limit(snapshot) or snapshot.guardrail_budget or _find_recorded_limit(snapshot)
    )
    return (NeedGuardrailBudget(),) if _carries_remainder(snapshot) and not is_known else ()


def compute_carried_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return the limit of a reported key's successor, or None if it inherits the usual one."""
    if not _carries_remainder(snapshot) or (whole := _find_carried_limit(snapshot)) is None:
        return None
    limit = build_budget(snapshot, whole, ()).compute_new_key_limit()
    return limit if limit != whole else None


def find_pending_remainder(snapshot: Snapshot) -> KeyLimit | None:
    """Return the limit that the served key will get if it has an advance, or else None."""
    served = snapshot.served
    key = snapshot.find_served_key()
    if served is None or key is None or key.limit is None or not is_adjustable(snapshot, served):
        return None
    budget = None
    if snapshot.target.key.limit is None:
        entry = find_lowered_limit(snapshot.ledger, key.hash)
        if entry and entry.is_advance and entry.amount == key.limit:
            budget = build_budget(snapshot, replace(key.own_limit, amount=entry.whole), ())
    elif snapshot.target.leaked_key and any(old.compromised for old in snapshot.ledger.retiring):
        # After the settling time, the key keeps its first limit until the next poll or run.
        if is_settling(snapshot) or (served.terms and served.terms.limit == key.limit):
            budget = build_enforced_budget(snapshot)
        if budget and not budget.is_spending_known():
            return None  # No run raises such a key.
    share = budget.compute_key_share(key.hash) if budget else None
    return share if share and key.limit < (share.amount or 0.0) else None
