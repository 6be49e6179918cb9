"""The roster: rotator's own document about the members of one secret, and how much fits into it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import accumulate
from typing import Any

from rotator.core.customers.scheduled_settings import evaluate_schedule, upcoming_changes
from rotator.core.customers.settings import (
    INHERIT_RESET,
    SETTING_PARSERS,
    Customer,
    LimitIncrease,
    encode_setting,
)
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.secret_size import MAX_SECRET_BYTES, MAX_SECRET_ENTRIES, measure_json_bytes
from rotator.core.target import NEVER_RESETS, AccessState

ROSTER_SCHEMA_VERSION = 1
"""The version of the roster's format."""

_RESETS_STORED_AS_PERIOD = (NEVER_RESETS, INHERIT_RESET)
LIST_FULL_MESSAGE = (
    "Vault takes no more in one secret: name another secret in the group's `members`, and put new "
    "customers there"
)
_STOP_RESERVE_BYTES = 32 * 1024
"""Bytes of a roster that only those get who are suspended or have ended."""
_MAX_WRITE_HISTORY_BYTES = 64 * 1024
"""Bytes of a roster that what the last writes changed takes at most, if members leave them."""

_STALE_WRITE_RETENTION = timedelta(days=2)
"""For so long an old list is known again: a nightly job writes the same."""

ListWrite = Mapping[str, Mapping[str, Any] | None]
"""What one write of a members' secret changed: by id, the settings before, or None for a new member."""


@dataclass(frozen=True, slots=True)
class StaleWrite:
    """An earlier list that somebody wrote again, and that did not count.

    Attributes:
        version: of the secret.
        detected_at: when it was found.
        customer_ids: for whom it would have undone something. A list that does so again counts.
    """

    version: int
    detected_at: datetime
    customer_ids: tuple[str, ...]

    def is_expired(self, now: datetime) -> bool:
        """Tell whether this is long ago: nobody has to know it any more, and another one counts as new."""
        return now - self.detected_at >= _STALE_WRITE_RETENTION


@dataclass(frozen=True, slots=True)
class Roster:
    """All members that one secret ever named, but for those that are gone for good.

    Attributes:
        customers: by id.
        released_at: when a person last let members go that were too many, or None.
        write_history: what the last writes of the secret changed, the newest last.
        synced_version: the secret's version that was followed last. It alone is no reason to write the roster.
        stale_write: the last earlier list that was written again, or None.
    """

    customers: Mapping[str, Customer] = field(default_factory=dict)
    released_at: datetime | None = None
    write_history: tuple[ListWrite, ...] = ()
    synced_version: int = field(default=0, compare=False)
    stale_write: StaleWrite | None = None

    def find_lookalike_ids(self, names: Iterable[str]) -> dict[str, str]:
        """Return whom a new name may mean: spreadsheets write `Acme` for acme, and 7 for 007."""
        known = {each.lower().lstrip("0"): each for each in self.customers}
        return {
            name: known[each]
            for name in names
            if name not in self.customers and (each := name.lower().lstrip("0")) in known
        }


@dataclass(frozen=True, slots=True)
class SyncResult:
    """A roster after it followed the members' secret.

    Attributes:
        roster: as it is now.
        errors: by id, what is wrong; its last good settings stay in force.
        missing: ids that the secret no longer has; their keys keep working.
        deferred_stops: ids that would be stopped, but are too many at once. They stay as they were.
        overridden_by_plan: ids whose own limit, period or policy in the secret does not count, because of plans.
    """

    roster: Roster
    errors: Mapping[str, str] = field(default_factory=dict)
    missing: tuple[str, ...] = ()
    deferred_stops: tuple[str, ...] = ()
    overridden_by_plan: tuple[str, ...] = ()


def fit_to_size_limit(
    before: Roster, found: SyncResult, max_bytes: int = MAX_SECRET_BYTES
) -> SyncResult:
    """Leave out what makes a roster larger than Vault takes: then it could not be written at all.

    Those who are suspended or have ended always have room, and new ones come last.
    """
    old, new = _encode_customers(before), _encode_customers(found.roster)
    if len(new) <= MAX_SECRET_ENTRIES and measure_json_bytes(new) <= max_bytes:
        return found
    entries = {name: each for name, each in old.items() if name in new}
    room = max_bytes - _STOP_RESERVE_BYTES - measure_json_bytes(entries)
    left_out: dict[str, str] = {}
    for name in sorted(new, key=lambda name: name not in old):
        is_stop = name in old and found.roster.customers[name].access is not AccessState.ACTIVE
        more = measure_json_bytes({name: new[name]}) - (
            measure_json_bytes({name: old[name]}) if name in old else 0
        )
        is_one_more = name not in old and len(entries) >= MAX_SECRET_ENTRIES
        if not is_stop and (is_one_more or more > max(0, room)):
            left_out[name] = LIST_FULL_MESSAGE
        else:
            entries[name], room = new[name], room - more
    members = {
        name: before.customers[name] if name in left_out else member
        for name, member in found.roster.customers.items()
        if name in entries
    }
    mistakes = {**found.errors, **left_out}
    return replace(found, roster=replace(found.roster, customers=members), errors=mistakes)


def _encode_customers(roster: Roster) -> dict[str, Any]:
    return {name: _encode_customer(member) for name, member in roster.customers.items()}


def next_scheduled_change(roster: Roster, now: datetime) -> datetime | None:
    """Return when time alone changes something for a member, or None."""
    raises = (
        each.limit_increase.until
        for each in roster.customers.values()
        if each.limit_increase is not None
    )
    dated = (
        upcoming_changes(each.schedules, now)
        for each in roster.customers.values()
        if each.schedules
    )
    forgotten = (
        [roster.stale_write.detected_at + _STALE_WRITE_RETENTION]
        if roster.stale_write is not None
        else []
    )
    return min((*raises, *(each[0][0] for each in dated if each), *forgotten), default=None)


def encode_roster(
    roster: Roster, version: int = 0, max_bytes: int = MAX_SECRET_BYTES
) -> dict[str, Any]:
    """Return a roster as JSON, as short as can be: Vault takes no more than 1 MiB.

    Args:
        version: that the document has, or will have. Release 3 keeps `writes`, but adds none: so they
            count only in the version that they were written with.
        max_bytes: bytes that Vault takes.
    """
    released, members, old = roster.released_at, _encode_customers(roster), roster.stale_write
    document: dict[str, Any] = {
        "schema": ROSTER_SCHEMA_VERSION,
        "released_at": _encode_timestamp(released) if released is not None else None,
        "members": members,
    }
    if roster.write_history or old is not None:
        room = min(
            _MAX_WRITE_HISTORY_BYTES, max_bytes - _STOP_RESERVE_BYTES - measure_json_bytes(members)
        )
        if old is not None and measure_json_bytes(old.customer_ids) < room:
            document["old"] = {
                "version": old.version,
                "at": _encode_timestamp(old.detected_at),
                "names": old.customer_ids,
            }
            room -= measure_json_bytes(document["old"])
        sizes = accumulate(measure_json_bytes(each) + 1 for each in reversed(roster.write_history))
        if fitting := sum(size < room for size in sizes):
            before = roster.write_history[-fitting:]
            document["writes"] = {
                "version": version,
                "seen": roster.synced_version,
                "before": before,
            }
    return document


def _encode_customer(member: Customer) -> dict[str, Any]:
    since, stopped_at = member.since, member.stopped_at
    document: dict[str, Any] = {"state": str(member.access), "since": _encode_timestamp(since)}
    if stopped_at != _default_stopped_at(member.access, since):
        document["stopped_at"] = _encode_timestamp(stopped_at) if stopped_at is not None else None
    settings = {name: encode_setting(getattr(member, name)) for name in SETTING_PARSERS}
    if (
        member.limit_reset in _RESETS_STORED_AS_PERIOD
    ):  # the second release would send these to OpenRouter
        settings = {**settings, "limit_reset": None, "period": member.limit_reset}
    if member.capped:
        document["bound"] = True
    if member.schedules:
        document["dated"] = dict(member.schedules)
    if member.limit_increase is not None:
        limit, until = member.limit_increase.limit, member.limit_increase.until
        document["raise"] = {"limit": encode_setting(limit), "until": _encode_timestamp(until)}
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
            {name: _decode_customer(value) for name, value in document["members"].items()},
            parse_timestamp(released) if released is not None else None,
            tuple(writes.get("before", ())),
            writes.get("seen", 0),
            StaleWrite(old["version"], parse_timestamp(old["at"]), tuple(old["names"]))
            if old
            else None,
        )
    if roster is None or document.get("schema") != ROSTER_SCHEMA_VERSION:
        raise ValueError("it is damaged, or a newer rotator wrote it: upgrade this one")
    return roster


def _decode_customer(value: Any) -> Customer:
    settings = {
        name: read(value[name])
        for name, read in SETTING_PARSERS.items()
        if value.get(name) is not None
    }
    if value.get("period") in _RESETS_STORED_AS_PERIOD:
        settings["limit_reset"] = value["period"]
    access, since = AccessState(value["state"]), parse_timestamp(value["since"])
    stopped_at = _default_stopped_at(access, since)
    if "stopped_at" in value:
        stopped_at = (
            parse_timestamp(value["stopped_at"]) if value["stopped_at"] is not None else None
        )
    dated = dict(value.get("dated", {}))
    for name, told in dated.items():
        evaluate_schedule(name, told, since)  # or it is damaged
    raised = value.get("raise")
    if raised is not None:
        raised = LimitIncrease(
            SETTING_PARSERS["limit"](raised["limit"]), parse_timestamp(raised["until"])
        )
    return Customer(
        access,
        since,
        **settings,
        stopped_at=stopped_at,
        limit_increase=raised,
        capped=value.get("bound") is True,
        schedules=dated,
    )


def _default_stopped_at(access: AccessState, since: datetime) -> datetime | None:
    """Return when a member was stopped if the document does not say it, as release 2 never did."""
    return since if access is not AccessState.ACTIVE else None


def _encode_timestamp(at: datetime) -> str:
    return at.isoformat(timespec="seconds")
