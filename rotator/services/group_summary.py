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
"""So many are looked at one by one. Of more, a listing of the account must do."""

_FIRST_KEY_WAIT = timedelta(minutes=10)
"""For so long a customer may wait for its first key without anything being wrong."""


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """One members' secret.

    Attributes:
        name: the group's.
        counts: how many members are in each state.
        pending_first_keys: how many members wait for their first key, and for how many more minutes.
        without_key: ids of active members that should have a working key by now, but have none.
        served_by: by id, the target that serves a member whom another group has in the same field.
        notes: what a person should see.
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
        return not (self.without_key or self.notes)


def find_targets_with_working_key(account: AccountListing, now: datetime) -> frozenset[str]:
    """Return the targets that have a key that works, served or not, as a listing shows it."""
    return frozenset(
        target
        for target, hashes in account.keys_by_target.items()
        if any(find_invalid_reason(account.keys[each], now) is None for each in hashes)
    )


def summarize_group(
    found: CustomerList,
    working: Collection[str] | None,
    now: datetime,
    writes_per_minute: int,
    served_by: Mapping[str, str],
    suspended: Collection[str],
) -> GroupSummary:
    """Sum up a group.

    Args:
        working: the targets that have a key, or None if that is not known.
        writes_per_minute: how many keys rotator makes in a minute at most.
        served_by: by member, the target of another group that serves it.
        suspended: the targets that are known to be, also if only a person said so and not the list.
    """
    members, name = found.sync_result.roster.customers, found.group.name
    others = {
        each: served_by[f"{name}/{each}"] for each in members if f"{name}/{each}" in served_by
    }
    without: tuple[str, ...] = ()
    if working is not None:
        without = tuple(
            each
            for each, member in members.items()
            if member.access is AccessState.ACTIVE
            and f"{name}/{each}" not in working
            and each not in others
        )
    minutes = -(-len(without) // writes_per_minute)
    late = tuple(
        each
        for each in without
        if now - members[each].since > _FIRST_KEY_WAIT + timedelta(minutes=minutes)
    )
    coming = len(without) - len(late), minutes
    counts = Counter(
        AccessState.SUSPENDED if f"{name}/{each}" in suspended else member.access
        for each, member in members.items()
    )
    stopped = {member for member in found.ignored_stops if f"{name}/{member}" in suspended}
    notes, warnings = tuple(map(str, found.warnings())), tuple(found.ignored_stop_warnings(stopped))
    return GroupSummary(name, counts, coming, late, others, notes, warnings)
