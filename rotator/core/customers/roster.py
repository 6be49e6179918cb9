"""The roster: rotator's own document about the members of one secret, and how much fits into it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import accumulate
from typing import Any

from rotator.core.customers.scheduled_settings import to_come, value_at
from rotator.core.customers.settings import AS_GROUP, SETTINGS, Member, Raise, written
from rotator.core.ledger.size_limits import LARGEST, MOST_ENTRIES, size_of
from rotator.core.scheduling.timestamps import read_instant
from rotator.core.target import NEVER, Access

SCHEMA = 1
"""The version of the roster's format."""

_LATER_RESETS = (NEVER, AS_GROUP)
NO_ROOM = (
    "Vault takes no more in one secret: name another secret in the group's `members`, and put new "
    "customers there"
)
_FOR_STOPS = 32 * 1024
"""Bytes of a roster that only those get who are suspended or have ended."""
_FOR_WRITES = 64 * 1024
"""Bytes of a roster that what the last writes changed takes at most, if members leave them."""

_REMEMBERED = timedelta(days=2)
"""For so long an old list is known again: a nightly job writes the same."""

Write = Mapping[str, Mapping[str, Any] | None]
"""What one write of a members' secret changed: by id, the settings before, or None for a new member."""


@dataclass(frozen=True, slots=True)
class OldList:
    """An earlier list that somebody wrote again, and that did not count.

    Attributes:
        version: of the secret.
        at: when it was found.
        names: for whom it would have undone something. A list that does so again counts.
    """

    version: int
    at: datetime
    names: tuple[str, ...]

    def is_over(self, now: datetime) -> bool:
        """Tell whether this is long ago: nobody has to know it any more, and another one counts as new."""
        return now - self.at >= _REMEMBERED


@dataclass(frozen=True, slots=True)
class Roster:
    """All members that one secret ever named, but for those that are gone for good.

    Attributes:
        members: by id.
        released_at: when a person last let members go that were too many, or None.
        writes: what the last writes of the secret changed, the newest last.
        seen: the secret's version that was followed last. It alone is no reason to write the roster.
        old: the last earlier list that was written again, or None.
    """

    members: Mapping[str, Member] = field(default_factory=dict)
    released_at: datetime | None = None
    writes: tuple[Write, ...] = ()
    seen: int = field(default=0, compare=False)
    old: OldList | None = None

    def alike(self, names: Iterable[str]) -> dict[str, str]:
        """Return whom a new name may mean: spreadsheets write `Acme` for acme, and 7 for 007."""
        known = {each.lower().lstrip("0"): each for each in self.members}
        return {
            name: known[each]
            for name in names
            if name not in self.members and (each := name.lower().lstrip("0")) in known
        }


@dataclass(frozen=True, slots=True)
class Followed:
    """A roster after it followed the members' secret.

    Attributes:
        roster: as it is now.
        mistakes: by id, what is wrong; its last good settings stay in force.
        missing: ids that the secret no longer has; their keys keep working.
        waiting: ids that would be stopped, but are too many at once. They stay as they were.
        idle: ids whose own limit, period or policy in the secret does not count, because of plans.
    """

    roster: Roster
    mistakes: Mapping[str, str] = field(default_factory=dict)
    missing: tuple[str, ...] = ()
    waiting: tuple[str, ...] = ()
    idle: tuple[str, ...] = ()


def with_room(before: Roster, found: Followed, largest: int = LARGEST) -> Followed:
    """Leave out what makes a roster larger than Vault takes: then it could not be written at all.

    Those who are suspended or have ended always have room, and new ones come last.
    """
    old, new = _entries(before), _entries(found.roster)
    if len(new) <= MOST_ENTRIES and size_of(new) <= largest:
        return found
    entries = {name: each for name, each in old.items() if name in new}
    room = largest - _FOR_STOPS - size_of(entries)
    left_out: dict[str, str] = {}
    for name in sorted(new, key=lambda name: name not in old):
        is_stop = name in old and found.roster.members[name].access is not Access.ACTIVE
        more = size_of({name: new[name]}) - (size_of({name: old[name]}) if name in old else 0)
        is_one_more = name not in old and len(entries) >= MOST_ENTRIES
        if not is_stop and (is_one_more or more > max(0, room)):
            left_out[name] = NO_ROOM
        else:
            entries[name], room = new[name], room - more
    members = {
        name: before.members[name] if name in left_out else member
        for name, member in found.roster.members.items()
        if name in entries
    }
    mistakes = {**found.mistakes, **left_out}
    return replace(found, roster=replace(found.roster, members=members), mistakes=mistakes)


def _entries(roster: Roster) -> dict[str, Any]:
    return {name: _encoded(member) for name, member in roster.members.items()}


def next_change(roster: Roster, now: datetime) -> datetime | None:
    """Return when time alone changes something for a member, or None."""
    raises = (each.raised.until for each in roster.members.values() if each.raised is not None)
    dated = (to_come(each.dated, now) for each in roster.members.values() if each.dated)
    forgotten = [roster.old.at + _REMEMBERED] if roster.old is not None else []
    return min((*raises, *(each[0][0] for each in dated if each), *forgotten), default=None)


def encode_roster(roster: Roster, version: int = 0, largest: int = LARGEST) -> dict[str, Any]:
    """Return a roster as JSON, as short as can be: Vault takes no more than 1 MiB.

    Args:
        version: that the document has, or will have. Release 3 keeps `writes`, but adds none: so they
            count only in the version that they were written with.
        largest: bytes that Vault takes.
    """
    released, members, old = roster.released_at, _entries(roster), roster.old
    document: dict[str, Any] = {
        "schema": SCHEMA,
        "released_at": _second(released) if released is not None else None,
        "members": members,
    }
    if roster.writes or old is not None:
        room = min(_FOR_WRITES, largest - _FOR_STOPS - size_of(members))
        if old is not None and size_of(old.names) < room:
            document["old"] = {"version": old.version, "at": _second(old.at), "names": old.names}
            room -= size_of(document["old"])
        sizes = accumulate(size_of(each) + 1 for each in reversed(roster.writes))
        if fitting := sum(size < room for size in sizes):
            before = roster.writes[-fitting:]
            document["writes"] = {"version": version, "seen": roster.seen, "before": before}
    return document


def _encoded(member: Member) -> dict[str, Any]:
    since, stopped_at = member.since, member.stopped_at
    document: dict[str, Any] = {"state": str(member.access), "since": _second(since)}
    if stopped_at != _stopped_at(member.access, since):
        document["stopped_at"] = _second(stopped_at) if stopped_at is not None else None
    settings = {name: written(getattr(member, name)) for name in SETTINGS}
    if member.limit_reset in _LATER_RESETS:  # the second release would send these to OpenRouter
        settings = {**settings, "limit_reset": None, "period": member.limit_reset}
    if member.bound:
        document["bound"] = True
    if member.dated:
        document["dated"] = dict(member.dated)
    if member.raised is not None:
        limit, until = member.raised.limit, member.raised.until
        document["raise"] = {"limit": written(limit), "until": _second(until)}
    return document | {name: value for name, value in settings.items() if value is not None}


def decode_roster(document: Mapping[str, Any], version: int = 0) -> Roster:
    """Return the roster in a document, of which this is the version.

    Raises:
        ValueError: it is not one, or a newer rotator wrote it.
    """
    released, roster = document.get("released_at"), None
    writes, old = document.get("writes") or {}, document.get("old")
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        if writes.get("version") != version:
            writes = {}
        roster = Roster(
            {name: _decoded(value) for name, value in document["members"].items()},
            read_instant(released) if released is not None else None,
            tuple(writes.get("before", ())),
            writes.get("seen", 0),
            OldList(old["version"], read_instant(old["at"]), tuple(old["names"])) if old else None,
        )
    if roster is None or document.get("schema") != SCHEMA:
        raise ValueError("it is damaged, or a newer rotator wrote it: upgrade this one")
    return roster


def _decoded(value: Any) -> Member:
    settings = {
        name: read(value[name]) for name, read in SETTINGS.items() if value.get(name) is not None
    }
    if value.get("period") in _LATER_RESETS:
        settings["limit_reset"] = value["period"]
    access, since = Access(value["state"]), read_instant(value["since"])
    stopped_at = _stopped_at(access, since)
    if "stopped_at" in value:
        stopped_at = read_instant(value["stopped_at"]) if value["stopped_at"] is not None else None
    dated = dict(value.get("dated", {}))
    for name, told in dated.items():
        value_at(name, told, since)  # or it is damaged
    raised = value.get("raise")
    if raised is not None:
        raised = Raise(SETTINGS["limit"](raised["limit"]), read_instant(raised["until"]))
    return Member(
        access,
        since,
        **settings,
        stopped_at=stopped_at,
        raised=raised,
        bound=value.get("bound") is True,
        dated=dated,
    )


def _stopped_at(access: Access, since: datetime) -> datetime | None:
    """Return when a member was stopped if the document does not say it, as release 2 never did."""
    return since if access is not Access.ACTIVE else None


def _second(at: datetime) -> str:
    return at.isoformat(timespec="seconds")
