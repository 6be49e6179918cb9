"""``member suspend``: an emergency, which needs OpenRouter and no more of Vault than there is."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

from rotator.cli.app import Session
from rotator.cli.commands.member.update import (
    ask_about_many,
    keys_of,
    print_json,
    record,
    refuse,
    say_who_can_return,
    tell_one,
    with_consent,
    without_group,
)
from rotator.cli.common.runner import code_of, warn_of_propagation
from rotator.cli.common.session import Interrupt, services_for, terminal_caller
from rotator.cli.output import warn
from rotator.config import Config
from rotator.core.customers.group import Group, targets_beside
from rotator.core.customers.scheduled_settings import instead, to_come
from rotator.core.customers.settings import Member
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.reasons import Reason
from rotator.core.target import Access, Target
from rotator.engine.context import Context
from rotator.engine.operations.customers import clear_manual_suspension
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.suspend import suspend_customer
from rotator.errors import AuditUnavailable, RotatorError, ServiceError
from rotator.services.connection import context_in_emergency, in_threads, operator
from rotator.services.selection import chosen_list, without_key
from rotator.wiring import Services

_SETTINGS = {"state": str(Access.SUSPENDED)}
_UNRECORDED = Reason.AUDIT_UNAVAILABLE


def suspend(
    session: Session,
    names: tuple[str, ...],
    *,
    group: str | None,
    timeout: timedelta | None,
    as_json: bool,
    why: str | None,
    yes: bool,
    lock: bool,
) -> int:
    """Suspend customers, each on its own, say what became of each, and end the command.

    First the ledger of each key says so, then the key goes off, and then the list of customers says so.
    Whatever is missing in the end, the ledger counts until the list says the same.
    """
    config = session.config(forgiving=True)
    groups = chosen_list(config, group, names)
    names = tuple(dict.fromkeys(without_group(groups, name) for name in names))
    keys = {target: key for name in names for target, key in keys_of(groups, name).items()}
    suspended = partial(_suspended, config, groups, names, timeout=timeout, why=why, lock=lock)
    outcomes = with_consent(suspended, yes=yes)
    if as_json:
        print_json(outcomes, keys)
    else:
        for each in outcomes:
            tell_one(each, _SETTINGS, keys[each.name], None)
        say_who_can_return(outcomes)
    return code_of(outcomes)


def _suspended(
    config: Config,
    groups: tuple[Group, ...],
    names: tuple[str, ...],
    *,
    agreed: bool,
    timeout: timedelta | None,
    why: str | None,
    lock: bool,
) -> list[Outcome]:
    limit = (timeout or 2 * config.daemon.claim_timeout).total_seconds()
    with (
        Interrupt().listening() as interrupt,
        services_for(config, "member", interrupt, emergency=True) as services,
    ):
        context, targets, listed = _opened(services)
        services.audit_start(context)
        roster = services.groups.roster(groups[0])
        if listed:
            refuse(groups[0], roster, names, is_new=False, mistakes=without_key(services))
            if not agreed:
                ask_about_many(context, groups[0], roster, dict.fromkeys(names, _SETTINGS), {})

        known = {each.name: each for each in targets}
        elsewhere = services.groups.elsewhere()

        def command_of(place: tuple[str, Group]) -> Operation:
            """Return the command for what serves a customer's key. That may be another group's target."""
            name, chosen = place
            target = chosen.target_of(name, Member(Access.ACTIVE, context.clock.now()))
            beside = targets_beside(config.groups, target.name)
            found = known.get(elsewhere.get(target.name, target.name))
            target = found or replace(target, beside=beside)
            return Operation.start(
                context, target, operator=operator(), timeout=limit, on_progress=warn
            )

        def one(place: tuple[str, Group]) -> Outcome:
            entry = f"{place[1].name}/{place[0]}"
            try:
                return replace(
                    suspend_customer(command_of(place), listed=listed, lock=lock), name=entry
                )
            except AuditUnavailable as error:
                told = f"its keys still work: {error}"
                return Outcome(entry, Verdict.FAILED, reason=_UNRECORDED, detail=told)

        places = [(name, each) for name in names for each in groups]
        outcomes = in_threads(config.daemon.workers, one, places)
        found = list(zip(outcomes, (name for name, _ in places), strict=True))
        off = tuple(
            dict.fromkeys(name for each, name in found if each.verdict is not Verdict.FAILED)
        )
        if not listed:  # by now, it may be known which lists have these customers
            with suppress(RotatorError):
                services.groups.follow(context)
        unsaved = _write_list(services, context, groups[0], off)
        for group in config.groups:  # else the customer would just move to one of them
            if any(group.name in each.beside for each in groups):
                members = services.groups.roster(group).members.items()
                active = {name for name, each in members if each.access is Access.ACTIVE}
                unsaved |= _write_list(services, context, group, active.intersection(off))

        def hand_over(place: tuple[str, Group]) -> None:
            """Let the list count from now on: nobody else may look at it before it says "active"."""
            command = command_of(place)
            try:
                clear_manual_suspension(command, targets_beside(config.groups, command.name))
            except RotatorError as error:
                unsaved[place[0]] = error

        if not lock:
            saved = [each for each in places if each[0] in off and each[0] not in unsaved]
            in_threads(config.daemon.workers, hand_over, saved)
        for name in off:
            said = _SETTINGS | ({"lock": "yes"} if lock else {})
            record(context, keys_of(groups, name), said, why)
        warn_of_propagation(context)
    return [_with_list(each, unsaved.get(name)) for each, name in found]


def _opened(services: Services) -> tuple[Context, tuple[Target, ...], bool]:
    """Return the ports, all targets, and whether all lists of customers could be read."""
    context, answers = context_in_emergency(services, terminal_caller())
    if not answers:
        return context, (), False
    context, targets = services.with_members(context, warn)
    return context, targets, services.groups.are_known()


def _until_resumed(member: Member, now: datetime) -> dict[str, str]:
    """Return the state of a customer whom only a person resumes. An end stays where it was."""
    if any(each == ["state", Access.ACTIVE] for _, *each in to_come(member.dated, now)):
        return _SETTINGS
    return {"state": instead("state", Access.SUSPENDED.value, member.dated, now)}


def _write_list(
    services: Services, context: Context, group: Group, names: Collection[str]
) -> dict[str, Exception]:
    """Let the list say it, too. Return by customer why it does not."""
    try:
        known, now = services.groups.roster(group).members, context.clock.now()
        settings = {
            name: _until_resumed(known[name], now) if name in known else _SETTINGS for name in names
        }
        return dict(services.groups.change(context, group, settings, named=True))
    except ServiceError as error:
        return dict.fromkeys(names, error)


def _with_list(outcome: Outcome, error: Exception | None) -> Outcome:
    """Return how it ended, once it was tried to change the list, too. One record is enough."""
    only_listed = outcome.reason is Reason.UNAVAILABLE and outcome.verdict is Verdict.ATTENTION
    if error is None and only_listed:
        return Outcome(outcome.name, Verdict.DONE, reason=Reason.SUSPENDED)
    if error is None or outcome.verdict is not Verdict.DONE:
        return outcome
    told = (
        f"all its keys are off, and stay off. But its list does not say so: {error}. Repeat the command "
        "once that is mended"
    )
    return replace(outcome, verdict=Verdict.ATTENTION, detail=told)
