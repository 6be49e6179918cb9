"""The end of a customer's exemption from the spending limit.

A key that has already spent the limit when it is adopted keeps its own limit (`limit_kept`), so
that the adoption rejects no request. An application's exemption lasts until the operator replaces
the key. A customer could keep using that key forever, even after a rotation, so a customer's
exemption ends as soon as the limit can be applied without rejecting a request.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import ClassVar

from rotator.core.keys.marker import parse_marker
from rotator.core.ledger.model import Ledger, ServedKey, TrackedKey
from rotator.core.model.actions import NeedKeyLookup, Plan, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.limits import Budget, build_configured_budget, count_against_limit
from rotator.core.target import Target

UNTIL_EXEMPTION_ENDS = "until a reset or a higher limit leaves the spending below the limit"
"""How messages say when a customer's exemption ends."""


@dataclass(frozen=True, slots=True)
class EndExemptions:
    """Make keys subject to the target's limit, and count their spending against it."""

    audit_name: ClassVar[str] = "end_exemption"

    keys: frozenset[str]

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger with `limit_kept` cleared for these keys."""
        served = ledger.served
        if served is not None and served.hash in self.keys:
            served = replace(served, limit_kept=False)
        retiring = tuple(
            replace(key, limit_kept=False) if key.hash in self.keys else key
            for key in ledger.retiring
        )
        return replace(ledger, served=served, retiring=retiring)


def is_exemption_temporary(target: Target, key: TrackedKey) -> bool:
    """Return whether the ledger shows an exempt, adopted key that only this customer has had."""
    if not key.limit_kept or key.minted_by_us or key.elsewhere:
        return False
    is_borrowed = isinstance(key, ServedKey) and key.borrowed
    return target.is_customer and target.key.limit is not None and not is_borrowed


def _iter_exempt_keys(snapshot: Snapshot) -> Iterator[str]:
    """Yield the hashes of the working keys whose exemption is temporary."""
    for key in snapshot.ledger.list_tracked_keys():
        if not is_exemption_temporary(snapshot.target, key):
            continue
        observed = snapshot.find_key(key.hash)
        # Once a borrowed key is old, only its marker shows that another installation owns it.
        if observed is None or parse_marker(observed.name) is not None:
            continue
        is_shared = snapshot.served_by_peers.get(key.hash) or snapshot.known_refs.get(key.hash)
        if snapshot.is_key_valid(key.hash) and not is_shared:
            yield key.hash


def build_unenforced_budget(snapshot: Snapshot) -> Budget | None:
    """Return a customer's budget including temporarily exempt keys, or None if no such key works."""
    if not (keys := frozenset(_iter_exempt_keys(snapshot))):
        return None
    counted = replace(snapshot.observed_ledger, ledger=EndExemptions(keys).apply(snapshot.ledger))
    return build_configured_budget(
        replace(snapshot, observed_ledger=counted), snapshot.find_served_key()
    )


def plan_exemption_end(snapshot: Snapshot) -> Plan | None:
    """Plan to end a customer's exemption if all keys together have spent less than the limit.

    `plan_limits` then applies the limit. The plan may first request lookups. Returns None during an
    operator's request, and for a read-only command.
    """
    if snapshot.request is not None or not snapshot.may_read_values:
        return None
    budget = build_unenforced_budget(snapshot)
    if budget is None or budget.is_exhausted():
        return None
    keys = frozenset(_iter_exempt_keys(snapshot))
    # Just after a reset the budget is empty, but OpenRouter may still count the previous period.
    for key in filter(None, map(snapshot.find_key, keys)):
        spent = count_against_limit(budget.limit, key)
        if spent is None or spent >= budget.limit_amount:
            return None
    # The end is final, so it must not rest on a listing from before the adoption.
    tracked = (key.hash for key in snapshot.ledger.list_tracked_keys())
    if unread := [key_hash for key_hash in tracked if key_hash not in snapshot.lookups]:
        return Plan(Reason.LIMIT_DIFFERS, needs=tuple(map(NeedKeyLookup, unread)))
    return Plan(Reason.LIMIT_DIFFERS, UpdateLedger(EndExemptions(keys)))
