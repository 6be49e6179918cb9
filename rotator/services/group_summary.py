"""Summarizes a group for the status query, because a group may have thousands of customers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.keys.model import cause_of_death
from rotator.core.target import Access
from rotator.engine.customers.store import Members
from rotator.engine.observation.key_listing import Account

FEW_CUSTOMERS = 200
"""So many are looked at one by one. Of more, a listing of the account must do."""

_NEW = timedelta(minutes=10)
"""For so long a customer may wait for its first key without anything being wrong."""


@dataclass(frozen=True, slots=True)
class GroupSum:
    """One members' secret.

    Attributes:
        name: the group's.
        counts: how many members are in each state.
        coming: how many members wait for their first key, and for how many more minutes.
        without_key: ids of active members that should have a working key by now, but have none.
        elsewhere: by id, the target that serves a member whom another group has in the same field.
        notes: what a person should see.
        warnings: printed like `notes`, but without effect on the exit code.
    """

    name: str
    counts: Counter[Access]
    coming: tuple[int, int]
    without_key: tuple[str, ...]
    elsewhere: Mapping[str, str]
    notes: tuple[str, ...]
    warnings: tuple[str, ...] = ()

    @property
    def is_fine(self) -> bool:
        return not (self.without_key or self.notes)


def with_working_key(account: Account, now: datetime) -> frozenset[str]:
    """Return the targets that have a key that works, served or not, as a listing shows it."""
    return frozenset(
        target
        for target, hashes in account.marked.items()
        if any(cause_of_death(account.keys[each], now) is None for each in hashes)
    )


def summed_up(
    found: Members,
    working: Collection[str] | None,
    now: datetime,
    per_minute: int,
    elsewhere: Mapping[str, str],
    suspended: Collection[str],
) -> GroupSum:
    """Sum up a group.

    Args:
        working: the targets that have a key, or None if that is not known.
        per_minute: how many keys rotator makes in a minute at most.
        elsewhere: by member, the target of another group that serves it.
        suspended: the targets that are known to be, also if only a person said so and not the list.
    """
    members, name = found.followed.roster.members, found.group.name
    others = {
        each: elsewhere[f"{name}/{each}"] for each in members if f"{name}/{each}" in elsewhere
    }
    without: tuple[str, ...] = ()
    if working is not None:
        without = tuple(
            each
            for each, member in members.items()
            if member.access is Access.ACTIVE
            and f"{name}/{each}" not in working
            and each not in others
        )
    minutes = -(-len(without) // per_minute)
    late = tuple(
        each for each in without if now - members[each].since > _NEW + timedelta(minutes=minutes)
    )
    coming = len(without) - len(late), minutes
    counts = Counter(
        Access.SUSPENDED if f"{name}/{each}" in suspended else member.access
        for each, member in members.items()
    )
    stopped = {member for member in found.ignored_stops if f"{name}/{member}" in suspended}
    notes, warnings = tuple(map(str, found.notes())), tuple(found.ignored_stop_warnings(stopped))
    return GroupSum(name, counts, coming, late, others, notes, warnings)
