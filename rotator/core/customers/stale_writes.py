"""Tells an earlier customers' list that somebody wrote again: an old form, a file, `vault kv rollback`.

A list does not say how old it is. But an earlier one takes back all that the last writes changed, which
an ordinary one hardly ever does. So the roster remembers what they changed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

from rotator.core.customers.group import Group
from rotator.core.customers.roster import ListWrite, Roster
from rotator.core.customers.settings import (
    DEFAULT,
    INHERIT_RESET,
    PLAN_CONTROLLED_SETTINGS,
    SETTING_NAMES,
    SETTING_PARSERS,
    Customer,
    InvalidSettingError,
    encode_setting,
    parse_settings,
)
from rotator.core.customers.sync import sync_roster
from rotator.core.target import NEVER_RESETS

_MAX_WRITE_HISTORY = 40


def replay_list_versions(
    group: Group, before: Roster, lists: Iterable[Mapping[str, Any]], now: datetime
) -> tuple[Roster, dict[str, Any], frozenset[str]]:
    """Follow lists in the order in which they were written.

    Returns:
        The roster after them, the last list without what an earlier one took back, and for whom that was.
        Its `old` is None if somebody wrote that one once more.
    """
    roster, names = before, frozenset[str]()
    last: Mapping[str, Any] = {}
    mended: dict[str, Any] = {}
    for fields in lists:
        names = frozenset(name for name in names if fields.get(name) == last.get(name))
        mended, last = restore_roster_settings(roster, fields, names), fields
        back = find_reverted_customers(roster, mended)
        if roster.stale_write is not None and back.issuperset(roster.stale_write.customer_ids):
            roster = replace(roster, stale_write=None)
        elif back:
            names |= back
            mended = restore_roster_settings(roster, mended, back)
        after = sync_roster(group, roster, mended, now).roster
        roster = replace(
            after, write_history=extend_write_history(roster, after), stale_write=roster.stale_write
        )
    return roster, mended, names


def extend_write_history(before: Roster, after: Roster) -> tuple[ListWrite, ...]:
    """Return what the last writes changed, with the one between two rosters."""
    write = {
        name: was
        for name, member in after.customers.items()
        if member != (known := before.customers.get(name))
        and (was := _to_list_entry(known)) != _to_list_entry(member)
    }
    return (*before.write_history, write)[-_MAX_WRITE_HISTORY:] if write else before.write_history


def find_reverted_customers(roster: Roster, fields: Mapping[str, Any]) -> frozenset[str]:
    """Return whose last changes a list takes back because it is an earlier one; nobody if it is not.

    It is if it takes back all that two or more of the last writes changed, but for one member: that is
    what somebody changed in it. Who is only missing from it keeps all there is, so that alone is nothing.
    """
    last: dict[str, int] = {}
    changed: dict[str, bool] = {}  # since a write: whether that is taken back
    found: set[str] = set()
    for age, write in enumerate(reversed(roster.write_history)):
        if any(was is None and name in fields for name, was in write.items()):
            break  # it names somebody who came with this write
        for name, was in write.items():
            last.setdefault(name, age)
            changed[name] = _entry_matches(fields, name, was)
            if was == _to_list_entry(roster.customers.get(name)):
                del changed[name]
        back = {name for name, is_back in changed.items() if is_back}
        most = 1 if len(changed) > 3 else 0
        if len(changed) - len(back) <= most and len({last[name] for name in back}) > 1:
            found |= back
    return frozenset(found if differs_from_roster(roster, fields, found) else ())


def differs_from_roster(roster: Roster, fields: Mapping[str, Any], names: Iterable[str]) -> bool:
    """Tell whether a list says something else than the roster of one of some members."""
    return any(
        name in fields
        and not _entry_matches(fields, name, _to_list_entry(roster.customers.get(name)))
        for name in names
    )


def restore_roster_settings(
    roster: Roster, fields: Mapping[str, Any], names: Collection[str]
) -> dict[str, Any]:
    """Return a list in which some members have the settings that the roster has."""
    fixed = {name: value for name, value in fields.items() if name not in names}
    for name in names:
        if (settings := _to_list_entry(roster.customers.get(name))) is not None:
            given = _try_parse_settings(fields.get(name, {})) or {}
            default = dict.fromkeys(given.keys() & SETTING_PARSERS.keys(), DEFAULT)
            fixed[name] = {**given, **default, **settings}
    return fixed


def _to_list_entry(member: Customer | None) -> dict[str, Any] | None:
    """Return a member's settings as a list says them, without those of a plan; None for nobody."""
    if member is None:
        return None
    bought = ("limit",) if member.limit_reset == NEVER_RESETS else ()
    names = PLAN_CONTROLLED_SETTINGS if member.plan is None else ("plan", *bought)
    settings = {name: encode_setting(getattr(member, name)) for name in names}
    return {
        "state": str(member.access),
        **{name: value for name, value in settings.items() if value not in (None, INHERIT_RESET)},
        **member.schedules,
    }


def _entry_matches(
    fields: Mapping[str, Any], name: str, settings: Mapping[str, Any] | None
) -> bool:
    """Tell whether a list says nothing else of a member than these settings; None for nobody."""
    if settings is None or name not in fields:
        return settings is None and name not in fields
    given = _try_parse_settings(fields[name])
    counts = SETTING_NAMES
    if "plan" in settings:  # all else is the plan's, but for credit that was bought
        counts = ("state", "plan", *(("limit",) if "limit" in settings else ()))
    return given is not None and all(
        given.get(each) in (None, settings.get(each, DEFAULT)) for each in counts
    )


def _try_parse_settings(value: Any) -> Mapping[str, Any] | None:
    try:
        return parse_settings(value)
    except InvalidSettingError:
        return None
