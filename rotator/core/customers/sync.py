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
from rotator.core.customers.roster import Roster, SyncResult
from rotator.core.customers.scheduled_settings import (
    evaluate_schedule,
    is_schedule,
    upcoming_changes,
)
from rotator.core.customers.settings import (
    DEFAULT,
    INHERIT_RESET,
    PLAN_CONTROLLED_SETTINGS,
    UNKNOWN_POLICY_MESSAGE,
    Customer,
    InvalidSettingError,
    LimitIncrease,
    encode_setting,
    parse_access,
    parse_relative_limit,
    parse_setting,
    parse_settings,
    reject_misspelled_settings,
    validate_customer_id,
)
from rotator.core.keys.model import MAX_LIMIT_USD
from rotator.core.ledger.model import SpendingReading
from rotator.core.target import NEVER_RESETS, AccessState

_DAY = timedelta(days=1)
REMAINING_LIMIT_ERROR_PREFIX = "what is left to spend of the"
"""Begins what is said of a limit for life that is too high, unless more was spent than is known."""
RAISE_MAX_LIMIT_HINT = "to allow more, raise that in rotator's configuration"
_MIN_USABLE_LIMIT_USD = 1.0
"""US dollars. A lower limit is spent after a few calls, and so stops a customer like a suspension."""


def sync_roster(
    group: Group,
    before: Roster,
    fields: Mapping[str, Any],
    now: datetime,
    *,
    exempt_ids: Collection[str] = (),
    release_deferred: bool = False,
    limit_increases: Mapping[str, LimitIncrease | None] | None = None,
    spent: Mapping[str, SpendingReading] | None = None,
) -> SyncResult:
    """Return what the members' secret changes in a roster, and what the group's plans do.

    Args:
        before: the roster as it was.
        fields: what the secret holds; empty if it is deleted.
        exempt_ids: ids that a person named: they never wait.
        release_deferred: whether a person lets those go that are too many at once.
        limit_increases: by id, the higher limit that a person gave for a while, or None to end one.
        spent: by id, what was spent lately. Needed only if `lowers` says so.
    """
    limit_increases, spent = limit_increases or {}, spent or {}
    after: dict[str, Customer] = {}
    mistakes: dict[str, str] = {}
    stops: dict[str, Customer] = {}
    idle: list[str] = []
    for name in dict.fromkeys((*before.customers, *fields)):
        known = _advance_schedules(group, name, before.customers.get(name), now)
        try:
            member = _sync_customer(group, name, fields.get(name, {}), known, now, spent.get(name))
            stops_later = _has_new_scheduled_stop(
                group, name, fields.get(name, {}), known, member, now, spent.get(name)
            )
            if name in limit_increases:
                member = _apply_limit_increase(group, member, limit_increases[name])
        except InvalidSettingError as mistake:
            mistakes[name] = str(mistake)
            if known is None:
                continue
            member = group.apply_plan(_apply_stop_only(known, fields.get(name, {}), now))
            stops_later = False
        else:
            if group.is_primary and _has_overridden_settings(group, member, fields.get(name, {})):
                idle.append(name)
        if name in exempt_ids:
            member = replace(member, stopped_at=None)
        elif known is not None:
            if _is_stopped_by_change(group, known, member, spent.get(name), now):
                stops[name], member = replace(member, stopped_at=now), known
            elif stops_later:  # only the days wait: what counts today may have been paid for
                days = {
                    each: told for each, told in known.schedules.items() if each in member.schedules
                }
                stops[name], member = (
                    replace(member, stopped_at=now),
                    replace(member, schedules=days),
                )
            elif (
                _MIN_USABLE_LIMIT_USD
                <= group.effective_limit(member)
                > group.effective_limit(known)
            ):
                member = replace(member, stopped_at=None)
        after[name] = member
    missing = tuple(name for name in before.customers if name not in fields)
    for name in missing:
        if _can_forget(group, before.customers[name], now):
            del after[name]
    released_at = now if release_deferred else before.released_at
    counts_from = max(now - _DAY, released_at or now - _DAY)
    recent = sum(
        each.stopped_at is not None and each.stopped_at > counts_from
        for each in before.customers.values()
    )
    most = group.max_ended.get_max_affected(len(before.customers))
    off = {name: each for name, each in stops.items() if each.access is not AccessState.ACTIVE}
    for batch in (off, stops):  # whoever waits for a lower limit holds up no suspension
        if release_deferred or recent + len(batch) <= most:
            after |= batch
    return SyncResult(
        Roster(after, released_at),
        mistakes,
        tuple(name for name in missing if name in after),
        tuple(name for name, each in stops.items() if after[name] is not each),
        tuple(idle),
    )


def _limit_settings(member: Customer) -> tuple[object, ...]:
    return member.plan, member.limit, member.limit_reset


def may_lower_limits(group: Group, before: Roster, after: Roster) -> bool:
    """Tell whether a member may spend less than before, so that it matters what it has spent.

    That may also be so if the limit resets at another time, or from a later day on.
    """
    both = ((known, after.customers.get(name)) for name, known in before.customers.items())
    return any(
        member is not None
        and (limit := group.effective_limit(member)) >= _MIN_USABLE_LIMIT_USD
        and (
            limit < group.effective_limit(known)
            or (member.limit_reset, member.schedules) != (known.limit_reset, known.schedules)
        )
        for known, member in both
    )


def _advance_schedules(
    group: Group, name: str, member: Customer | None, now: datetime
) -> Customer | None:
    """Return a member after the days that have come. What they change was accepted when it was written."""
    if (
        member is not None
        and member.limit_increase is not None
        and member.limit_increase.until <= now
    ):
        member = replace(member, limit_increase=None)
    if member is not None and member.schedules:
        ends = {each: told for each, told in member.schedules.items() if each == "state"}
        for dated in (member.schedules, ends):  # a plan may be gone from the configuration by now
            with suppress(InvalidSettingError):
                return _sync_customer(group, name, {}, replace(member, schedules=dated), now)
    return member


def _has_new_scheduled_stop(
    group: Group,
    name: str,
    value: Any,
    known: Customer | None,
    member: Customer,
    now: datetime,
    seen: SpendingReading | None,
) -> bool:
    """Tell whether new settings stop a member on some day to come, on which it would not be stopped anyway.

    Raises:
        Mistake: they cannot be used from a day on.
    """
    stops = False
    is_new = known is not None and member.schedules != known.schedules
    for day, _, _ in upcoming_changes(member.schedules, now):
        member = _sync_customer(group, name, value, member, day, seen)
        before = _advance_schedules(group, name, known, day) if is_new else None
        stops = stops or (
            before is not None and _is_stopped_by_change(group, before, member, seen, day)
        )
    return stops


def _is_stopped_by_change(
    group: Group, known: Customer, member: Customer, seen: SpendingReading | None, now: datetime
) -> bool:
    """Tell whether a member that still could spend something is stopped by its new settings."""
    old, new = group.effective_limit(known), group.effective_limit(member)
    if new < _MIN_USABLE_LIMIT_USD <= old:
        return True
    return (
        new <= _spent_against_limit(group, member, seen, now)
        and _spent_against_limit(group, known, seen, now) < old
    )


def _spent_against_limit(
    group: Group, member: Customer, seen: SpendingReading | None, now: datetime
) -> float:
    """Return what counts against a member's limit, as far as that is known."""
    if seen is None:
        return 0.0
    key, current = group.resolve_key_settings(member), seen.without_past_periods(now)
    counted = [current.credits, *([current.byok] if key.include_byok_in_limit else [])]
    return sum(each.get_period_amount(key.resolve_limit_reset(None)) or 0.0 for each in counted)


def _can_forget(group: Group, member: Customer, now: datetime) -> bool:
    """Tell whether nothing is left of a member that has ended, so that it can be forgotten."""
    quarantine = group.resolve_policy(member).quarantine
    return member.access is AccessState.ENDED and now - member.since > quarantine + _DAY


def _sync_customer(
    group: Group,
    name: str,
    value: Any,
    known: Customer | None,
    now: datetime,
    seen: SpendingReading | None = None,
) -> Customer:
    member = _apply_settings(group, name, value, known, now, seen)
    changed = known is None or _limit_settings(known) != _limit_settings(member)
    return group.apply_cap(member) if changed else member


def _apply_settings(
    group: Group,
    name: str,
    value: Any,
    known: Customer | None,
    now: datetime,
    seen: SpendingReading | None,
) -> Customer:
    """Return a member with its new settings; what they leave out stays as it was."""
    validate_customer_id(name)
    settings = parse_settings(value)
    reject_misspelled_settings(settings)
    member = known or Customer(AccessState.ACTIVE, now, limit_reset=INHERIT_RESET)
    said = {each: told for each, told in settings.items() if told is not None}
    dated = {
        each: told for each, told in {**member.schedules, **said}.items() if is_schedule(each, told)
    }
    settings = {
        **said,
        **{each: evaluate_schedule(each, told, now) for each, told in dated.items()},
    }
    member = replace(member, schedules=dated)
    state = settings.get("state")
    if state is not None and state != member.access:
        member = replace(member, access=parse_access(state), since=now)
    if not group.is_primary:
        return member
    if settings.get("plan") is not None:
        member = _assign_plan(group, member, parse_setting("plan", settings["plan"]))
    if member.plan is None:
        return _apply_individual_settings(group, member, settings, now, seen)
    member = group.apply_plan(member)
    if not group.is_prepaid(member):
        return member
    bought = {name: x for name, x in settings.items() if name == "limit" and x != DEFAULT}
    return group.apply_plan(
        _apply_individual_settings(group, member, bought, now, seen, prepaid=True)
    )


def _apply_limit_increase(group: Group, member: Customer, given: LimitIncrease | None) -> Customer:
    before = group.effective_limit(replace(member, access=AccessState.ACTIVE, limit_increase=None))
    if given is not None:
        _validate_limit(group, given.limit)
        if given.limit <= before:
            told = "no limit" if before == inf else f"a limit of ${before:g}"
            raise InvalidSettingError(f"has {told} anyway, so that would be no raise")
    return replace(member, limit_increase=given)


def _validate_limit(
    group: Group, limit: float, accepted: float | None = None, spent: float | None = None
) -> None:
    """Refuse a limit that nobody can be given. One that was accepted earlier only has to fit the group.

    Of one for life, it matters what is left, so it comes with what was spent.
    """
    if group.max_limit is not None and limit - (spent or 0.0) > group.max_limit:
        left = "" if spent is None else f"{REMAINING_LIMIT_ERROR_PREFIX} "
        most = f"the group's max_limit, {group.max_limit:g} US dollars"
        more = "while that is set, nobody is unlimited" if limit == inf else RAISE_MAX_LIMIT_HINT
        raise InvalidSettingError(f"{left}limit must not be more than {most}; {more}")
    if MAX_LIMIT_USD < limit < inf and limit != accepted:
        raise InvalidSettingError(
            'limit must be below 1,000,000 US dollars, "unlimited" or "default"'
        )


def _assign_plan(group: Group, member: Customer, plan: str | None) -> Customer:
    if plan == member.plan:  # also if it is gone from the configuration
        return member
    if plan is not None and plan not in group.plans:
        known = ", ".join(group.plans)
        raise InvalidSettingError(
            f"plan must be one of {known}" if known else "the group has no plans"
        )
    return replace(member, plan=plan, limit=None, limit_reset=INHERIT_RESET, policy=None)


def _apply_individual_settings(
    group: Group,
    member: Customer,
    settings: Mapping[str, Any],
    now: datetime,
    seen: SpendingReading | None,
    *,
    prepaid: bool = False,
) -> Customer:
    """Return a member with its own limit, period and policy. If there are plans, it loses them at most.

    But it brings its `own` if its plan says so.
    """
    given = {
        each: settings[each]
        for each in PLAN_CONTROLLED_SETTINGS
        if settings.get(each) is not None
        and (settings[each] == DEFAULT or prepaid or not group.plans)
    }
    if (change := parse_relative_limit(given.get("limit"))) is not None:
        raise InvalidSettingError(
            group.describe_relative_limit_error(replace(member, limit_increase=None), change)
        )
    changes = {each: parse_setting(each, value) for each, value in given.items()}
    if member.limit_reset is not None and changes.get("limit_reset", NEVER_RESETS) is None:
        changes["limit_reset"] = INHERIT_RESET
    limit, policy = changes.get("limit"), changes.get("policy")
    after = replace(member, **changes)
    if limit is not None:
        for_life = (
            limit < inf and group.resolve_key_settings(after).resolve_limit_reset(None) is None
        )
        if not (for_life and member.capped and _limit_settings(after) == _limit_settings(member)):
            spent = _spent_against_limit(group, after, seen, now) if for_life else None
            _validate_limit(group, limit, member.limit, spent)
    if policy is not None and policy not in group.policies:
        raise InvalidSettingError(UNKNOWN_POLICY_MESSAGE)
    return after


def _has_overridden_settings(group: Group, member: Customer, value: Any) -> bool:
    """Tell whether a member's settings have a limit, period or policy that never counts."""
    if not group.plans and member.plan is None:
        return False
    settings = parse_settings(value)
    buys = group.includes_prepaid_plan(member.schedules.get("plan", member.plan))
    return any(
        settings.get(each) not in (None, DEFAULT, encode_setting(getattr(member, each)))
        for each in PLAN_CONTROLLED_SETTINGS
        if each != "limit" or not buys
    )


def _apply_stop_only(known: Customer, value: Any, now: datetime) -> Customer:
    """Return a member whose settings have a mistake: all they can do is to suspend or end it."""
    try:
        state = parse_settings(value).get("state")
        state = evaluate_schedule("state", str(state), now)
    except InvalidSettingError:
        return known
    if known.access is not AccessState.ACTIVE or state not in (
        AccessState.SUSPENDED,
        AccessState.ENDED,
    ):
        return known
    return replace(known, access=AccessState(state), since=now)
