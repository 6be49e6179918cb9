"""Groups: one key for each customer, whose settings a sign-up service writes into a Vault secret.

What was accepted last is kept in a document of rotator's own, the roster. So absence changes
nothing: a member that somebody's careless write removed keeps its key and its settings, and a
mistake leaves them as they were. Only what a member says of itself changes it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from math import inf
from typing import Any

from rotator.core.customers.group import Group
from rotator.core.customers.roster import Followed, Roster
from rotator.core.customers.scheduled_settings import is_dated, to_come, value_at
from rotator.core.customers.settings import (
    AS_GROUP,
    DEFAULT,
    NO_POLICY,
    OWN,
    Member,
    Mistake,
    Raise,
    as_settings,
    change_meant,
    check_id,
    read_access,
    read_setting,
    refuse_misspelt,
    written,
)
from rotator.core.keys.model import HIGHEST_LIMIT
from rotator.core.ledger.model import Spending
from rotator.core.target import NEVER, Access

_DAY = timedelta(days=1)
TOO_MUCH_LEFT = "what is left to spend of the"
"""Begins what is said of a limit for life that is too high, unless more was spent than is known."""
MORE = "to allow more, raise that in rotator's configuration"
_SOON_SPENT = 1.0
"""US dollars. A lower limit is spent after a few calls, and so stops a customer like a suspension."""


def follow(
    group: Group,
    before: Roster,
    fields: Mapping[str, Any],
    now: datetime,
    *,
    named: Collection[str] = (),
    release: bool = False,
    raises: Mapping[str, Raise | None] | None = None,
    spent: Mapping[str, Spending] | None = None,
) -> Followed:
    """Return what the members' secret changes in a roster, and what the group's plans do.

    Args:
        before: the roster as it was.
        fields: what the secret holds; empty if it is deleted.
        named: ids that a person named: they never wait.
        release: whether a person lets those go that are too many at once.
        raises: by id, the higher limit that a person gave for a while, or None to end one.
        spent: by id, what was spent lately. Needed only if `lowers` says so.
    """
    raises, spent = raises or {}, spent or {}
    after: dict[str, Member] = {}
    mistakes: dict[str, str] = {}
    stops: dict[str, Member] = {}
    idle: list[str] = []
    for name in dict.fromkeys((*before.members, *fields)):
        known = _as_it_is_now(group, name, before.members.get(name), now)
        try:
            member = _followed(group, name, fields.get(name, {}), known, now, spent.get(name))
            stops_later = _stops_later(
                group, name, fields.get(name, {}), known, member, now, spent.get(name)
            )
            if name in raises:
                member = _raised(group, member, raises[name])
        except Mistake as mistake:
            mistakes[name] = str(mistake)
            if known is None:
                continue
            member = group.with_plan(_stopped(known, fields.get(name, {}), now))
            stops_later = False
        else:
            if group.leads and _is_idle(group, member, fields.get(name, {})):
                idle.append(name)
        if name in named:
            member = replace(member, stopped_at=None)
        elif known is not None:
            if _stops(group, known, member, spent.get(name), now):
                stops[name], member = replace(member, stopped_at=now), known
            elif stops_later:  # only the days wait: what counts today may have been paid for
                days = {each: told for each, told in known.dated.items() if each in member.dated}
                stops[name], member = replace(member, stopped_at=now), replace(member, dated=days)
            elif _SOON_SPENT <= group.may_spend(member) > group.may_spend(known):
                member = replace(member, stopped_at=None)
        after[name] = member
    missing = tuple(name for name in before.members if name not in fields)
    for name in missing:
        if _is_gone(group, before.members[name], now):
            del after[name]
    released_at = now if release else before.released_at
    counts_from = max(now - _DAY, released_at or now - _DAY)
    recent = sum(
        each.stopped_at is not None and each.stopped_at > counts_from
        for each in before.members.values()
    )
    most = group.max_ended.of(len(before.members))
    off = {name: each for name, each in stops.items() if each.access is not Access.ACTIVE}
    for batch in (off, stops):  # whoever waits for a lower limit holds up no suspension
        if release or recent + len(batch) <= most:
            after |= batch
    return Followed(
        Roster(after, released_at),
        mistakes,
        tuple(name for name in missing if name in after),
        tuple(name for name, each in stops.items() if after[name] is not each),
        tuple(idle),
    )


def _limit_of(member: Member) -> tuple[object, ...]:
    return member.plan, member.limit, member.limit_reset


def lowers(group: Group, before: Roster, after: Roster) -> bool:
    """Tell whether a member may spend less than before, so that it matters what it has spent.

    That may also be so if the limit resets at another time, or from a later day on.
    """
    both = ((known, after.members.get(name)) for name, known in before.members.items())
    return any(
        member is not None
        and (limit := group.may_spend(member)) >= _SOON_SPENT
        and (
            limit < group.may_spend(known)
            or (member.limit_reset, member.dated) != (known.limit_reset, known.dated)
        )
        for known, member in both
    )


def _as_it_is_now(group: Group, name: str, member: Member | None, now: datetime) -> Member | None:
    """Return a member after the days that have come. What they change was accepted when it was written."""
    if member is not None and member.raised is not None and member.raised.until <= now:
        member = replace(member, raised=None)
    if member is not None and member.dated:
        ends = {each: told for each, told in member.dated.items() if each == "state"}
        for dated in (member.dated, ends):  # a plan may be gone from the configuration by now
            with suppress(Mistake):
                return _followed(group, name, {}, replace(member, dated=dated), now)
    return member


def _stops_later(
    group: Group,
    name: str,
    value: Any,
    known: Member | None,
    member: Member,
    now: datetime,
    seen: Spending | None,
) -> bool:
    """Tell whether new settings stop a member on some day to come, on which it would not be stopped anyway.

    Raises:
        Mistake: they cannot be used from a day on.
    """
    stops = False
    is_new = known is not None and member.dated != known.dated
    for day, _, _ in to_come(member.dated, now):
        member = _followed(group, name, value, member, day, seen)
        before = _as_it_is_now(group, name, known, day) if is_new else None
        stops = stops or (before is not None and _stops(group, before, member, seen, day))
    return stops


def _stops(
    group: Group, known: Member, member: Member, seen: Spending | None, now: datetime
) -> bool:
    """Tell whether a member that still could spend something is stopped by its new settings."""
    old, new = group.may_spend(known), group.may_spend(member)
    if new < _SOON_SPENT <= old:
        return True
    return new <= _spent(group, member, seen, now) and _spent(group, known, seen, now) < old


def _spent(group: Group, member: Member, seen: Spending | None, now: datetime) -> float:
    """Return what counts against a member's limit, as far as that is known."""
    if seen is None:
        return 0.0
    key, current = group.key_of(member), seen.current(now)
    counted = [current.credits, *([current.byok] if key.include_byok_in_limit else [])]
    return sum(each.within(key.reset(None)) or 0.0 for each in counted)


def _is_gone(group: Group, member: Member, now: datetime) -> bool:
    """Tell whether nothing is left of a member that has ended, so that it can be forgotten."""
    quarantine = group.policy_of(member).quarantine
    return member.access is Access.ENDED and now - member.since > quarantine + _DAY


def _followed(
    group: Group,
    name: str,
    value: Any,
    known: Member | None,
    now: datetime,
    seen: Spending | None = None,
) -> Member:
    member = _settled(group, name, value, known, now, seen)
    changed = known is None or _limit_of(known) != _limit_of(member)
    return group.bound(member) if changed else member


def _settled(
    group: Group,
    name: str,
    value: Any,
    known: Member | None,
    now: datetime,
    seen: Spending | None,
) -> Member:
    """Return a member with its new settings; what they leave out stays as it was."""
    check_id(name)
    settings = as_settings(value)
    refuse_misspelt(settings)
    member = known or Member(Access.ACTIVE, now, limit_reset=AS_GROUP)
    said = {each: told for each, told in settings.items() if told is not None}
    dated = {each: told for each, told in {**member.dated, **said}.items() if is_dated(each, told)}
    settings = {**said, **{each: value_at(each, told, now) for each, told in dated.items()}}
    member = replace(member, dated=dated)
    state = settings.get("state")
    if state is not None and state != member.access:
        member = replace(member, access=read_access(state), since=now)
    if not group.leads:
        return member
    if settings.get("plan") is not None:
        member = _on_plan(group, member, read_setting("plan", settings["plan"]))
    if member.plan is None:
        return _with_own(group, member, settings, now, seen)
    member = group.with_plan(member)
    if not group.is_prepaid(member):
        return member
    bought = {name: x for name, x in settings.items() if name == "limit" and x != DEFAULT}
    return group.with_plan(_with_own(group, member, bought, now, seen, own=True))


def _raised(group: Group, member: Member, given: Raise | None) -> Member:
    before = group.may_spend(replace(member, access=Access.ACTIVE, raised=None))
    if given is not None:
        _check_limit(group, given.limit)
        if given.limit <= before:
            told = "no limit" if before == inf else f"a limit of ${before:g}"
            raise Mistake(f"has {told} anyway, so that would be no raise")
    return replace(member, raised=given)


def _check_limit(
    group: Group, limit: float, accepted: float | None = None, spent: float | None = None
) -> None:
    """Refuse a limit that nobody can be given. One that was accepted earlier only has to fit the group.

    Of one for life, it matters what is left, so it comes with what was spent.
    """
    if group.max_limit is not None and limit - (spent or 0.0) > group.max_limit:
        left = "" if spent is None else f"{TOO_MUCH_LEFT} "
        most = f"the group's max_limit, {group.max_limit:g} US dollars"
        more = "while that is set, nobody is unlimited" if limit == inf else MORE
        raise Mistake(f"{left}limit must not be more than {most}; {more}")
    if HIGHEST_LIMIT < limit < inf and limit != accepted:
        raise Mistake('limit must be below 1,000,000 US dollars, "unlimited" or "default"')


def _on_plan(group: Group, member: Member, plan: str | None) -> Member:
    if plan == member.plan:  # also if it is gone from the configuration
        return member
    if plan is not None and plan not in group.plans:
        known = ", ".join(group.plans)
        raise Mistake(f"plan must be one of {known}" if known else "the group has no plans")
    return replace(member, plan=plan, limit=None, limit_reset=AS_GROUP, policy=None)


def _with_own(
    group: Group,
    member: Member,
    settings: Mapping[str, Any],
    now: datetime,
    seen: Spending | None,
    *,
    own: bool = False,
) -> Member:
    """Return a member with its own limit, period and policy. If there are plans, it loses them at most.

    But it brings its `own` if its plan says so.
    """
    given = {
        each: settings[each]
        for each in OWN
        if settings.get(each) is not None and (settings[each] == DEFAULT or own or not group.plans)
    }
    if (change := change_meant(given.get("limit"))) is not None:
        raise Mistake(group.sum_for(replace(member, raised=None), change))
    changes = {each: read_setting(each, value) for each, value in given.items()}
    if member.limit_reset is not None and changes.get("limit_reset", NEVER) is None:
        changes["limit_reset"] = AS_GROUP
    limit, policy = changes.get("limit"), changes.get("policy")
    after = replace(member, **changes)
    if limit is not None:
        for_life = limit < inf and group.key_of(after).reset(None) is None
        if not (for_life and member.bound and _limit_of(after) == _limit_of(member)):
            spent = _spent(group, after, seen, now) if for_life else None
            _check_limit(group, limit, member.limit, spent)
    if policy is not None and policy not in group.policies:
        raise Mistake(NO_POLICY)
    return after


def _is_idle(group: Group, member: Member, value: Any) -> bool:
    """Tell whether a member's settings have a limit, period or policy that never counts."""
    if not group.plans and member.plan is None:
        return False
    settings = as_settings(value)
    buys = group.buys(member.dated.get("plan", member.plan))
    return any(
        settings.get(each) not in (None, DEFAULT, written(getattr(member, each)))
        for each in OWN
        if each != "limit" or not buys
    )


def _stopped(known: Member, value: Any, now: datetime) -> Member:
    """Return a member whose settings have a mistake: all they can do is to suspend or end it."""
    try:
        state = as_settings(value).get("state")
        state = value_at("state", str(state), now)
    except Mistake:
        return known
    if known.access is not Access.ACTIVE or state not in (Access.SUSPENDED, Access.ENDED):
        return known
    return replace(known, access=Access(state), since=now)
