"""Summarizes a group for the status query, because a group may have thousands of customers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.keys.model import find_invalid_reason
from rotator.core.target import AccessState
from rotator.engine.customers.store import CustomerList
from rotator.engine.observation.key_listing import AccountListing

MAX_CUSTOMER_LOOKUPS = 200
"""The most customers that are looked up individually. For more, only the key listing is used."""

_FIRST_KEY_WAIT = timedelta(minutes=10)
"""How long a new customer may wait for a first key before that counts as a problem."""


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """A summary of one customer list of a group.

    Attributes:
        name: the group's name.
        counts: the number of customers in each state.
        pending_first_keys: the number of customers who are waiting for their first key, and an
            estimate of the remaining minutes.
        without_key: the ids of active customers who should have a working key by now, but do not.
        served_by: by customer id, the target of a sibling group that serves the customer's key.
        notes: problems that need the operator's attention.
        warnings: printed like `notes`, but without effect on the exit code.
    """

    name: str
    counts: Counter[AccessState]
    pending_first_keys: tuple[int, int]
    without_key: tuple[str, ...]
    served_by: Mapping[str, str]
    notes: tuple[str, ...]
    warnings: tuple[str, ...] = ()

    @property
    def is_healthy(self) -> bool:
        """Whether no customer is overdue for a key and there are no `notes`. Ignores `warnings`."""
        return not (self.without_key or self.notes)


def find_targets_with_working_key(listing: AccountListing, now: datetime) -> frozenset[str]:
    """Return the targets that have a working key in the key listing, whether served or not."""
    return frozenset(
        target
        for target, hashes in listing.keys_by_target.items()
        if any(find_invalid_reason(listing.keys[key_hash], now) is None for key_hash in hashes)
    )


def summarize_group(
    customer_list: CustomerList,
    targets_with_key: Collection[str] | None,
    now: datetime,
    writes_per_minute: int,
    served_by: Mapping[str, str],
    suspended: Collection[str],
) -> GroupSummary:
    """Return a customer list's counts by state, its customers without a key, and its warnings.

    A customer without a key counts as pending at first, and is in `without_key` only when overdue.
    If `targets_with_key` is None, no customer counts as either.

    Args:
        targets_with_key: the targets that have a working key, or None if that is unknown.
        writes_per_minute: the rate limit, which determines how long first keys may take.
        served_by: by target name, the target of a sibling group that serves the key.
        suspended: the targets that are known to be suspended, including suspensions that only the
            ledger records.
    """
    customers, group = customer_list.sync_result.roster.customers, customer_list.group.name
    served_by_sibling = {
        customer: served_by[f"{group}/{customer}"]
        for customer in customers
        if f"{group}/{customer}" in served_by
    }
    without_key: tuple[str, ...] = ()
    if targets_with_key is not None:
        without_key = tuple(
            customer
            for customer, settings in customers.items()
            if settings.access is AccessState.ACTIVE
            and f"{group}/{customer}" not in targets_with_key
            and customer not in served_by_sibling
        )
    queue_minutes = -(-len(without_key) // writes_per_minute)
    overdue = tuple(
        customer
        for customer in without_key
        if now - customers[customer].since > _FIRST_KEY_WAIT + timedelta(minutes=queue_minutes)
    )
    pending = len(without_key) - len(overdue), queue_minutes
    counts = Counter(
        AccessState.SUSPENDED if f"{group}/{customer}" in suspended else settings.access
        for customer, settings in customers.items()
    )
    stopped = {
        customer for customer in customer_list.ignored_stops if f"{group}/{customer}" in suspended
    }
    notes, warnings = (
        tuple(map(str, customer_list.warnings())),
        tuple(customer_list.ignored_stop_warnings(stopped)),
    )
    return GroupSummary(group, counts, pending, overdue, served_by_sibling, notes, warnings)
