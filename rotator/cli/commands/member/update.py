"""Changes customers that a person named, and says what became of each."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from math import inf
from typing import Any, TypeVar

import click

from rotator.cli.app import Session
from rotator.cli.common.json_output import outcome_document
from rotator.cli.common.runner import command_each
from rotator.cli.common.session import ask, say_where
from rotator.cli.output import document, explain, say, short, warn
from rotator.core.customers.group import MEMBER, Group, in_one_field, targets_beside
from rotator.core.customers.roster import Roster
from rotator.core.customers.scheduled_settings import what_comes
from rotator.core.customers.settings import DEFAULT, Member, Raise, change_meant, read_setting
from rotator.core.formatting import day_of, few, limit_of, limited, moment, similar
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.reasons import Reason
from rotator.core.target import Access, KeySettings, SecretRef
from rotator.engine.context import Context
from rotator.engine.customers.registry import WrongSettings
from rotator.engine.customers.store import follow_now
from rotator.engine.operations.customers import apply_customer_settings, resume_customer
from rotator.engine.operations.operation import Operation
from rotator.engine.storage.audit import note
from rotator.errors import AuditUnavailable, ServiceError
from rotator.services.connection import operator
from rotator.services.selection import chosen_list, without_key
from rotator.wiring import Services

T = TypeVar("T")

_NAMED = 5


class Unanswered(Exception):
    """A person has to agree first. The message says to what."""


def change(
    session: Session,
    names: Collection[str],
    settings: Mapping[str, Any],
    *,
    group: str | None,
    timeout: timedelta | None,
    as_json: bool,
    why: str | None = None,
    is_new: bool = False,
    yes: bool = False,
    until: datetime | None = None,
    dated: Callable[[Member, datetime], Mapping[str, Any]] | None = None,
) -> int:
    """Change some customers alike, say what became of each, and end the command.

    Args:
        names: of the customers, with or without the group's.
        settings: what to change for each.
        group: the group's name, or None for the only one.
        timeout: how long to try each customer, or None for the default.
        why: the person's reason, for the audit trail.
        is_new: whether to add them.
        yes: whether to stop more than `max_ended` at once without a question.
        until: when the limit ends again that `settings` have, or None.
        dated: returns the settings of a customer, at some time, if they have a day.
    """
    config = session.config()
    groups = chosen_list(config, group, names)
    chosen = groups[0]
    if settings.get("state") == Access.ENDED:
        say_where(config)
    names = tuple(dict.fromkeys(without_group(groups, name) for name in names))
    keys = {target: key for name in names for target, key in keys_of(groups, name).items()}
    resumes = settings.get("state") == Access.ACTIVE and not is_new
    served, others = list(keys), list[Outcome]()
    ends: dict[str, str] = {}
    had: list[str] = []
    failed: dict[str, ServiceError] = {}
    raises: dict[str, Raise | None] = {}
    named, change_asked = tuple(settings), change_meant(settings.get("limit"))
    if until is not None and change_asked is None:
        raises = dict.fromkeys(names, Raise(read_setting("limit", settings["limit"]), until))
        settings = {}
    elif "limit" in settings and dated is None:  # what a person says last counts
        raises = dict.fromkeys(names)
    changes: dict[str, Mapping[str, Any]] = dict.fromkeys(names, settings)

    def first(services: Services, context: Context) -> None:
        services.groups.follow(context)
        roster, now = services.groups.roster(chosen), context.clock.now()
        refuse(chosen, roster, names, is_new=is_new, mistakes=without_key(services))
        if dated is not None:
            changes.update({name: dated(roster.members[name], now) for name in names})
        if until is not None and change_asked is not None:
            sums = {each: chosen.sum_for(roster.members[each], change_asked) for each in names}
            raise _refused(WrongSettings(sums))
        try:
            foreseen = services.groups.foresee(context, chosen, changes, raises).roster
        except WrongSettings as wrong:
            raise _refused(wrong) from None
        if not yes:
            ask_about_many(context, chosen, roster, changes, raises)
        unsaved = save(services, context, groups, changes, raises, why=why, named=True)
        if is_new and unsaved:
            raise next(iter(unsaved.values()))
        failed.update(
            {each: error for name, error in unsaved.items() for each in keys_of(groups, name)}
        )
        for name in names:
            member = foreseen.members[name]
            if "limit" in named and dated is None and name not in unsaved:
                had.extend(_may_spend(name, chosen.key_of(member)))
            if dated is None and not is_new and name not in unsaved:
                had.extend(_had(chosen, name, roster.members[name], named))
            given = chosen.raise_of(member)
            told = [_what_follows(chosen, member, given)] if given is not None else []
            dates = {each: to for each, to in member.dated.items() if each not in changes[name]}
            told += [later] if (later := what_comes(dates, now)) else []
            ends[f"{chosen.name}/{name}"] = "; ".join(told)
        if any(len(in_one_field(config.groups, each)) > 1 for each in groups):
            services.groups.follow(context)
            elsewhere = services.groups.elsewhere()
            for entry in [each for each in keys if resumes and each in elsewhere]:
                other = elsewhere[entry]  # a person's word counts where the key is served
                keys[other] = keys.pop(entry)
                if entry in failed:
                    failed[other] = failed[entry]
            served[:] = [each for each in keys if each not in elsewhere]
            others[:] = [
                Outcome(each, Verdict.UNCHANGED, detail=served_as(elsewhere[each]))
                for each in keys
                if each in elsewhere
            ]
            for each in others:
                tell(each)

    def do(command: Operation) -> Outcome:
        if command.name in failed:
            raise failed[command.name]
        if not resumes:
            return apply_customer_settings(command)
        return resume_customer(command, targets_beside(config.groups, command.name))

    def tell(outcome: Outcome) -> None:
        if not as_json:
            leads = outcome.name.startswith(f"{chosen.name}/")  # for others only the state counts
            mine = changes[outcome.name.partition("/")[2]]
            own = {name: each for name, each in mine.items() if leads or name == "state"}
            tell_one(outcome, own, keys[outcome.name], ends.get(outcome.name))

    def changed(*, agreed: bool) -> tuple[list[Outcome], int]:
        nonlocal yes
        yes = agreed
        return command_each(config, "member", served, do, timeout=timeout, first=first, tell=tell)

    outcomes, code = with_consent(changed, yes=yes)
    if as_json:
        print_json([*others, *outcomes], keys)
    else:
        for each in had[:_NAMED]:
            explain(each)
        say_who_can_return(outcomes)
    return code


def with_consent(work: Callable[..., T], *, yes: bool) -> T:
    """Do something that may ask for a person's consent, and return what it returns.

    Args:
        work: does it. It is told whether a person has `agreed`, and called again if that was missing.
        yes: whether a person agreed already.
    """
    try:
        return work(agreed=yes)
    except Unanswered as asked:  # no connection stays open meanwhile, and Ctrl-C means no
        if not os.isatty(0):
            told = f"nothing was changed. {asked}. To do it all the same, add --yes"
            raise click.UsageError(told) from None
        ask(f"{asked}. Go on?", yes=False)
    return work(agreed=True)


def print_json(outcomes: Sequence[Outcome], keys: Mapping[str, SecretRef]) -> None:
    found = [_document(each, keys[each.name]) for each in outcomes]
    document(found[0] if len(found) == 1 else {"targets": found})


def served_as(other: str) -> str:
    """Say of a customer whom another group serves that a change does nothing for the key."""
    return f"this is saved, but the customer's key is served as {other}, and stays as it is"


def without_group(groups: Collection[Group], name: str) -> str:
    """Return a customer's name, which people may have copied from a target's."""
    group, _, member = name.partition("/")
    return member if group in {each.name for each in groups} else name


def keys_of(groups: Collection[Group], name: str) -> dict[str, SecretRef]:
    """Return the targets that a customer's name means, and where the key of each is served."""
    return {
        f"{each.name}/{name}": SecretRef(each.secret.replace(MEMBER, name), each.field)
        for each in groups
    }


def say_who_can_return(outcomes: Iterable[Outcome]) -> None:
    """Tell a person who has switched keys off what takes that back."""
    off = [each for each in outcomes if each.reason in (Reason.SUSPENDED, Reason.ENDED)]
    until = min((each.until for each in off if each.until is not None), default=None)
    if off:
        names = shlex.join(dict.fromkeys(each.name.partition("/")[2] for each in off))
        later = f" After {day_of(until)}, that needs new keys." if until is not None else ""
        explain(f"`rotator member resume {names}` switches the same keys on again.{later}")


def _may_spend(name: str, key: KeySettings) -> Iterator[str]:
    """Yield a limit as money: people mean cents by 500, and no limit by 0."""
    if key.limit is not None and key.limit != inf:
        none = ", so every call is refused; `--limit unlimited` means no limit" * (key.limit == 0)
        yield f"{name} may spend {limited(key.limit, key.reset(None))}{none}."


def _had(group: Group, name: str, member: Member, settings: Collection[str]) -> Iterator[str]:
    """Yield what a customer had instead of new settings, for those who want to take them back."""
    plan, limit = member.plan or DEFAULT, limit_of(group.key_of(member))
    had = {"plan": plan, "limit": limit, "policy": member.policy or DEFAULT, **member.dated}
    if told := ", ".join(f"{each} {value}" for each, value in had.items() if each in settings):
        yield f"{name} had {told} before."


def _what_follows(group: Group, member: Member, given: Raise) -> str:
    """Say of a raise when it ends, and what counts then."""
    after = group.key_of(replace(member, raised=None))
    return (
        f"limit {limit_of(group.key_of(member))} until {day_of(given.until)}; from then on "
        f"{limit_of(after)}, and refused if more is spent by then"
    )


def refuse(
    group: Group,
    roster: Roster,
    names: Collection[str],
    *,
    is_new: bool,
    mistakes: Mapping[str, str],
) -> None:
    """Refuse new customers who are known already, and others who are not."""
    known = {name: roster.members[name].access for name in names if name in roster.members}
    left = [name for name, access in known.items() if access is Access.ENDED]
    there = [name for name in known if name not in left]
    unusable = [] if is_new else [name for name in names if f"{group.name}/{name}" in mistakes]
    absent = [name for name in names if name not in known and name not in unusable]
    wrong = [mistakes[f"{group.name}/{name}"] for name in unusable]
    if is_new and left:
        who = f"{_whole(group, left)} {'has' if len(left) == 1 else 'have'} left"
        how = f"`rotator member resume {shlex.join(left)}` brings them back"
        wrong.append(f"{who}: {how}; what they spent still counts")
    if is_new and there:
        who = f"{_whole(group, there)} {'exists' if len(there) == 1 else 'exist'} already"
        shows = f"`rotator status {shlex.join(f'{group.name}/{name}' for name in there)}` says more"
        wrong.append(f"{who}: {shows}, `rotator member set {shlex.join(there)}` changes settings")
    if not is_new and absent:
        adds = (
            f"`rotator member add {shlex.join(absent)}` adds {'it' if len(absent) == 1 else 'them'}"
        )
        meant = ", ".join(_meant(absent[:_NAMED], roster))
        meant = f"did you mean {meant}? " if meant else ""
        wrong.append(f"there is no {_whole(group, absent)}: {meant}{adds}")
    if wrong:
        head = ["nothing was changed:"] if len(names) > 1 else []
        raise click.UsageError("\n".join([*head, *wrong]))
    for name, other in roster.alike(names).items():
        warn(f"{group.name}/{other} is another customer than {group.name}/{name}")


def _meant(names: Collection[str], roster: Roster) -> tuple[str, ...]:
    """Return whom a person may have meant. Upper case matters, but nobody remembers it."""
    known = {each.lower(): each for each in roster.members}
    found = (similar(each.lower(), known, 0.8) for each in names)
    return tuple(dict.fromkeys(known[each] for each in found if each is not None))


def _whole(group: Group, names: Collection[str]) -> str:
    return few([f"{group.name}/{name}" for name in names], _NAMED)


def ask_about_many(
    context: Context,
    group: Group,
    roster: Roster,
    settings: Mapping[str, Mapping[str, Any]],
    raises: Mapping[str, Raise | None],
) -> None:
    """Ask before more than `max_ended` are stopped, whoever else was stopped today.

    Raises:
        Unanswered: so many are.
    """
    calm = Roster({name: replace(each, stopped_at=None) for name, each in roster.members.items()})
    how = {"release": True, "raises": raises}
    after = follow_now(context, group, calm, settings, context.clock.now(), **how).roster.members
    stopped = [name for name in settings if after[name].stopped_at is not None]
    if len(stopped) > group.max_ended.of(len(roster.members)):
        many = f"{len(stopped)} of {len(roster.members)} customers"
        raise Unanswered(f"This stops {many}: {few(stopped)}")


def save(
    services: Services,
    context: Context,
    groups: Sequence[Group],
    settings: Mapping[str, Mapping[str, Any]],
    raises: Mapping[str, Raise | None] | None = None,
    *,
    why: str | None = None,
    named: bool = False,
) -> Mapping[str, ServiceError]:
    """Change settings that have no mistake, and write into the audit trail who changed what.

    Returns:
        By customer, why nothing was changed.
    """
    try:
        failed = services.groups.change(context, groups[0], settings, raises, named=named)
    except WrongSettings as wrong:
        raise _refused(wrong) from None
    for name, each in settings.items():
        given = (raises or {}).get(name)
        until = {} if given is None else {"limit": given.limit, "until": moment(given.until)}
        if name not in failed:
            record(context, keys_of(groups, name), {**each, **until}, why)
    return failed


def record(
    context: Context, targets: Iterable[str], settings: Mapping[str, Any], why: str | None
) -> None:
    """Write into the audit trail what a person changed for a customer, once that is done."""
    detail = " ".join(f"{key}={value}" for key, value in settings.items())
    told = f"{detail} ({why})" if why is not None else detail
    try:
        for target in targets:
            note(context, "member", target, operator(), told)
    except AuditUnavailable as error:
        warn(f"it is done, but the audit trail does not say who did it: {error}")


def _refused(wrong: WrongSettings) -> click.UsageError:
    names: dict[str, list[str]] = {}
    for name, mistake in wrong.mistakes.items():
        names.setdefault(mistake, []).append(name)
    told = "; ".join(f"{few(each, _NAMED)}: {mistake}" for mistake, each in names.items())
    return click.UsageError(f"nothing was changed: {told}")


def _document(outcome: Outcome, key: SecretRef) -> dict[str, Any]:
    where = {"secret": key.path, "field": key.field, "secret_version": outcome.version}
    return outcome_document(outcome, key=outcome.new, **where)


def tell_one(
    outcome: Outcome, settings: Mapping[str, Any], key: SecretRef, raised: str | None
) -> None:
    if outcome.verdict is not Verdict.DONE:
        warn(f"{outcome.name}: {outcome.detail}")
        return
    told = [", ".join(f"{name.replace('_', ' ')} {value}" for name, value in settings.items())]
    told = [each for each in (*told, raised) if each]
    if outcome.reason in (Reason.SUSPENDED, Reason.ENDED):
        later = (
            f"; once it is active: {'; '.join(told)}" if told and "state" not in settings else ""
        )
        say(f"{outcome.name} is {outcome.reason}: all its keys are off{later}")
        return
    told += [f"{short(outcome.new)} is served at {key.path}"] if outcome.new is not None else []
    say(f"{outcome.name}: {'; '.join([*told, outcome.detail] if outcome.detail else told)}")
