"""``leaked``: whose key is this that somebody found, and how is it stopped?"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from typing import Any, NoReturn

import click

from rotator.cli import exits
from rotator.cli.act.found_key import Ends, FoundKey, read_keys
from rotator.cli.base.acting import GOOD, replaced, say_what_follows
from rotator.cli.base.common import (
    Interrupt,
    agrees,
    context_in_emergency,
    operator,
    pass_session,
    say_where,
    services_for,
)
from rotator.cli.base.options import json_option
from rotator.cli.output import document, leave_standard_output, safe, say, short, warn
from rotator.cli.root import Session
from rotator.cli.show.keys import every_key
from rotator.cli.show.management_key import (
    base_url_option,
    has_configuration,
    key_file_option,
    key_source,
    only_openrouter,
)
from rotator.config import Config, References, SecretSource
from rotator.core.account.keys import CallerKey, IssuedKey, cause_of_death
from rotator.core.account.leaked import (
    BY_HAND,
    CONSOLE,
    UNHEARD,
    ByHand,
    Disable,
    Leak,
    Nothing,
    OfAnother,
    Replace,
    Retire,
    replace_later,
    way_to_stop,
    whose,
)
from rotator.core.account.owner import NOBODY, Owner, Role, owners_by_name
from rotator.core.memory.history import What
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.core.words import money
from rotator.engine.changing.attempt import ChangeFailed
from rotator.engine.commands import Command, Outcome, Verdict, hurried
from rotator.engine.context import Context
from rotator.engine.observing.inventory import delete, find_owner, switch
from rotator.engine.observing.others import hear_other_ledgers, look_at_others
from rotator.engine.records.audit import note
from rotator.errors import ConfigurationError, Refused, ServiceError, Unauthorised
from rotator.patience import EMERGENCY
from rotator.ports import KeyIssuer
from rotator.secret import Secret
from rotator.wiring.bare import bare_context

_PATIENCE = 15.0
"""Seconds for which targets may take to get a new key. Then the leaked one is disabled all the same."""

_PAUSES = (0.0, 0.5, 1.0, 2.0)
"""Seconds before each look at whether OpenRouter refuses the key."""

_PAUSED = frozenset({Reason.SUSPENDED, Reason.ENDED, Reason.OVER_LIMIT})


@dataclass(frozen=True, slots=True)
class Reach:
    """What the command can ask and change.

    Attributes:
        own: the hash of our management key, and where it comes from.
        stopping: tells whether the process was asked to stop.
        instance: the configuration's, or None without one.
        targets: all of them, or none if Vault does not answer.
        unread: the names of the targets if Vault does not answer.
    """

    context: Context
    own: tuple[str, str]
    stopping: Interrupt
    instance: str | None = None
    targets: tuple[Target, ...] = ()
    unread: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Ending:
    """How it ended.

    Attributes:
        refused: whether OpenRouter refuses the key now.
        detail: what a person should know or do.
        attention: whether somebody has to act.
        replaced: the targets that got a new key.
        without: the targets whose applications may have no working key now.
    """

    refused: bool
    detail: str = ""
    attention: bool = False
    replaced: tuple[Outcome, ...] = ()
    without: tuple[str, ...] = ()

    @property
    def code(self) -> int:
        if self.attention or (self.refused and self.without):
            return exits.ATTENTION
        return exits.DONE if self.refused else exits.FAILURE


@click.command(context_settings={"allow_extra_args": True})
@click.option("--yes", is_flag=True, help="Do not ask before the key is stopped.")
@key_file_option
@base_url_option(help="Where OpenRouter is, without a configuration.")
@json_option
@pass_session
@click.pass_context
def leaked(
    ctx: click.Context,
    session: Session,
    *,
    yes: bool,
    key_file: Path | None,
    base_url: str,
    as_json: bool,
) -> int:
    """Say whose a leaked key is, and stop it as gently as possible.

    The key is read from standard input, or asked for without showing it. It is never printed, and
    never an argument, which other users of the machine could see. Its beginning and end will do, as
    OpenRouter shows them, or its SHA-256; and a scanner's report with several keys.

    Whoever serves the key gets a new one first. Only the leaked key is disabled. If Vault does not
    answer, it is disabled all the same. Without a configuration, all this needs is a management key:
    in OPENROUTER_MANAGEMENT_KEY, or in --key-file.

    Exit code: 0 OpenRouter refuses the key now; 1 failed, the message says why; 3 something needs attention.

    \b
    Examples:
      rotator leaked                     asks for the key
      rotator leaked --yes < report.json
    """
    if ctx.args:
        raise click.UsageError(
            "do not type the key as an argument: other users of this machine can see it, and your shell "
            "remembers it. Type `rotator leaked`, and paste the key when asked"
        )
    found, trail = read_keys(), None
    if key_file is None and has_configuration(session):
        try:
            config = session.config(forgiving=True)
        except ConfigurationError as error:
            hint = "`rotator leaked --key-file FILE` needs no configuration, only a management key"
            raise ConfigurationError((*error.problems, hint)) from None
        opened, trail = _with_configuration(config), config.audit.path
    else:
        opened = _without_configuration(session, base_url, key_file)
    stopped: list[tuple[FoundKey, Leak, Ending]] = []
    codes = []
    hashes = [each.hash for each in found if isinstance(each, FoundKey)]
    former = cache(partial(_former_owners, trail, hashes))  # a trail may be long
    with opened as reach:
        for each in found:
            try:
                meant = _meant(reach, each) if isinstance(each, Ends) else each
                leak, key = _look(reach, meant, former)
            except click.UsageError as error:
                if len(found) == 1:
                    raise
                warn(f"{each.shown}: {error.message}")  # the others do not wait for that
                codes.append(error.exit_code)
                continue
            if not as_json:
                if meant is not found[0] or len(found) > 1:
                    names = (each.shown, short(key.hash), key.name or "without a name")
                    say(f"Key {', '.join(dict.fromkeys(names))}:")
                say(whose(leak))
            ending = _stop(reach, meant, leak, key, yes=yes)
            if not as_json:
                _tell(leak, ending)
            stopped.append((meant, leak, ending))
    if as_json:
        documents = [_document(*each) for each in stopped]
        document(documents[0] if len(found) == 1 else {"keys": documents})
    if any(leak.unheard for _, leak, _ in stopped):
        warn(UNHEARD)
    return exits.worst(*codes, *(ending.code for _, _, ending in stopped))


@contextmanager
def _with_configuration(config: Config) -> Iterator[Reach]:
    """Find out whether Vault answers. A leaked key does not wait for it."""
    interrupt = Interrupt()
    with services_for(config, "leaked", interrupt, emergency=True) as services:
        own = _own_key(services.references, config.openrouter.management_key)
        context, answers = context_in_emergency(services)
        services.audit_start(context)
        context, targets = services.with_members(context, warn) if answers else (context, ())
        unread = () if answers else tuple(each.name for each in config.targets)
        say_where(config)  # what is wrong with Vault or the trail comes first
        yield Reach(context, own, interrupt, config.instance, targets, unread)


@contextmanager
def _without_configuration(
    session: Session, base_url: str, key_file: Path | None
) -> Iterator[Reach]:
    with only_openrouter(session, base_url, key_file) as issuer:
        leave_standard_output(True)
        yield Reach(
            bare_context(issuer),
            _own_key(References(os.environ), key_source(key_file)),
            Interrupt(),
        )


def _own_key(references: References, source: SecretSource) -> tuple[str, str]:
    """Return the hash of the management key, "" if it cannot be read now, and where it is."""
    try:
        return references.read(source, "the management key").sha256(), str(source)
    except (ConfigurationError, ServiceError):
        return "", str(source)


def _meant(reach: Reach, ends: Ends) -> FoundKey:
    """Return the one key of the account that begins and ends so.

    Raises:
        click.UsageError: there is none, or more than one.
    """
    try:
        keys = [key for key, _ in every_key(reach.context.issuer) if ends.fit(key.label)]
    except ServiceError as error:
        _give_up(error)
    if len(keys) == 1:
        return FoundKey(keys[0].hash)
    if not keys:
        told = "no key that your management key sees begins and ends so: it was deleted, or belongs to another workspace or account"
        raise click.UsageError(told)
    which = ", or ".join(f"{each.hash} ({each.name})" for each in keys)
    told = f"{len(keys)} keys begin and end so. Type `rotator leaked` again, and give it {which}"
    raise click.UsageError(told)


def _give_up(error: ServiceError) -> NoReturn:
    refused = isinstance(error, Unauthorised)
    warn(f"nothing was changed: {error.what if refused else error}")
    other = (
        f"Give it a management key that works (`--key-file FILE`), or delete the key at {CONSOLE}."
    )
    warn(other if refused else BY_HAND)
    click.get_current_context().exit(exits.ATTENTION if refused else exits.FAILURE)


def _look(
    reach: Reach, found: FoundKey, former: Callable[[], Mapping[str, Owner]]
) -> tuple[Leak, IssuedKey]:
    """Find out all that is known of the key. Ends the command if OpenRouter does not tell."""
    context, digest, (own, setting) = reach.context, found.hash, reach.own
    nothing = IssuedKey(digest, "", disabled=True)
    try:
        caller = _accepted(context.issuer, found.secret) if found.secret is not None else None
        manages = caller is not None and caller.is_management_key
        if digest == own or manages:
            ours = setting if digest == own else None
            return Leak(caller is not None, False, NOBODY, manages=True, setting=ours), nothing
        key = _visible(context.issuer, digest)
    except ServiceError as error:
        _give_up(error)
    asked = key or nothing
    if reach.targets:
        owners = find_owner(hurried(context), reach.targets, asked)
    else:
        owners = owners_by_name(asked, reach.instance, reach.unread)
    owner = owners.of(asked)
    if caller is None and key is None and owner == NOBODY:
        owner = owners.deleted.get(digest) or former().get(digest, NOBODY)
        if owner == NOBODY and found.unknown:
            raise click.UsageError(found.unknown)
    # One witness is enough: a 401 can also be an outage.
    works = caller is not None or cause_of_death(key, context.clock.now()) is None
    leak = Leak(
        works,
        key is not None,
        owner,
        asked.name,
        unread=owners.unread,
        configured=reach.instance is not None,
    )
    if reach.targets and leak.listed and digest not in owners.known:
        unheard = hear_other_ledgers(context, EMERGENCY) is not None
        outside = [*context.fleet.served_outside(digest).values()]
        if unheard and leak.owner.role is Role.LEFT_BEHIND:  # the key's name says for whom
            outside += context.fleet.others([leak.owner.target or ""])
        leak = replace(leak, outside=next(iter(outside), None), unheard=unheard)
    return leak, asked


def _former_owners(path: Path | None, keys: Collection[str]) -> dict[str, Owner]:
    """Return whose keys were that the account has no more, as the whole trail tells it, by hash."""
    from rotator.adapters.audit.history import tell
    from rotator.adapters.audit.past import past

    if path is None:
        return {}
    lines = past(path, datetime.min.replace(tzinfo=UTC)).outcomes(keys=keys)
    return {
        each.key: Owner(
            Role.LEFT_BEHIND, each.target, each.at if each.what is What.DELETED else None
        )
        for each in tell(lines)
        if each.key and each.target
    }


def _accepted(issuer: KeyIssuer, secret: Secret) -> CallerKey | None:
    """Ask OpenRouter with the key itself. One that may not call from here works elsewhere."""
    try:
        return issuer.whoami(secret)
    except Refused as error:
        if error.status != 403:
            raise
        return CallerKey(is_management_key=False)


def _visible(issuer: KeyIssuer, digest: str) -> IssuedKey | None:
    """Return a key, or None if our management key sees none: it may belong to one workspace."""
    try:
        return issuer.get(digest)
    except Refused as error:
        if error.status != 403:
            raise
        return None


def _stop(reach: Reach, found: FoundKey, leak: Leak, key: IssuedKey, *, yes: bool) -> Ending:
    """Do what stops the key, once a person agrees."""
    way = way_to_stop(leak)
    match way:
        case Nothing():
            return Ending(refused=True)
        case ByHand():
            return Ending(not leak.works, way.sentence, attention=True)
        case OfAnother():
            agreed = _types(way.target)
            told = f"Nothing was changed. {way.sentence}"
        case Replace() | Retire() | Disable():
            harmless = isinstance(way, Retire) and not leak.works
            agreed = agrees(f"{way.sentence} Go on?", yes=yes or harmless)
            told = f"Nothing was changed. With --yes: {way.sentence}"
    if not agreed:
        return Ending(not leak.works, told, attention=True)
    with reach.stopping.listening():
        try:
            ending = _carried_out(reach, found, key, way, yes=yes)
            if ending.refused and (ending.without or not leak.configured):
                # rotator replaces a deleted key by itself. A disabled one may be what somebody wants.
                monthly = f"{money(key.credits.monthly)} of it this month"
                spent = f"deletes it; it had spent {money(key.credits.total)}, {monthly}"
                note(reach.context, "leaked", leak.owner.target, operator(), spent, key.hash)
                delete(reach.context, key, leak.owner.target)
            return ending
        except ServiceError as error:
            return Ending(refused=False, detail=f"It may still work: {error}. {BY_HAND}")


def _carried_out(
    reach: Reach,
    found: FoundKey,
    key: IssuedKey,
    way: Replace | Retire | Disable | OfAnother,
    *,
    yes: bool,
) -> Ending:
    if isinstance(way, Replace | Retire):
        return _through_target(reach, found, key, way, yes=yes)
    ending = _switch_off(reach, found, key, Ending(refused=False, without=way.may_serve))
    unsure = isinstance(way, Disable) and way.may_serve and reach.targets
    if not (ending.refused and unsure):
        return ending
    ours = {each.name for each in reach.targets}
    outside = tuple(each for each in ending.without if each not in ours)
    return _replace_where_served(reach, found, key, replace(ending, without=outside))


def _types(target: str) -> bool:
    """Tell whether a person types the name of a target that will have no working key."""
    if not os.isatty(0):
        return False
    asked = f"To delete it here all the same, type the name of that target ({safe(target)})"
    return bool(click.prompt(asked, "", show_default=False, err=True) == target)


def _through_target(
    reach: Reach, found: FoundKey, key: IssuedKey, way: Replace | Retire, *, yes: bool
) -> Ending:
    """Have a target that knows the key do it. If it cannot, the key is disabled all the same."""
    (target,) = (each for each in reach.targets if each.name == way.target)
    command = Command(reach.context, target, by=operator(), limit=_PATIENCE, tell=warn)
    try:
        outcome = command.stop_leak(key.hash)
    except (ServiceError, ChangeFailed) as error:
        outcome = Outcome(target.name, Verdict.FAILED, detail=str(error))
    # The target of an old key has served another one all along.
    served = (*((outcome,) if isinstance(way, Replace) else ()), *outcome.elsewhere)
    failed = [each for each in served if each.version is None and each.reason not in _PAUSED]
    stopped = outcome.verdict in GOOD or outcome.reason in _PAUSED
    left_behind = outcome.reason is Reason.LEFT_BEHIND
    told = "; ".join(f"{each.name}: {each.detail}" for each in failed)
    if left_behind:
        told = (
            "Applications that read it at another path are refused now: "
            f"`rotator status {target.name}` names the path."
        )
    ending = Ending(
        refused=True,
        detail=outcome.detail if stopped else told,
        attention=left_behind,
        replaced=tuple(each for each in served if each.version is not None),
        without=tuple(each.name for each in failed),
    )
    if _is_refused(reach, found, _PAUSES if stopped else _PAUSES[:1]):
        return ending
    word = "Delete" if ending.without else "Disable"
    question = f"{outcome.detail} {word} the key all the same?"
    if reach.stopping() or not agrees(question, yes=yes):
        told = f"The key was not disabled: {outcome.detail}"
        return replace(ending, refused=False, detail=told, attention=False, without=())
    ending = _switch_off(reach, found, key, ending)
    if outcome.version is not None or not ending.refused:
        return ending
    return _replace_where_served(reach, found, key, ending, tried=target.name)


def _replace_where_served(
    reach: Reach, found: FoundKey, key: IssuedKey, ending: Ending, *, tried: str = ""
) -> Ending:
    """Give a new key to whoever still serves the one that is off.

    Args:
        ending: how it ended so far.
        tried: the target that could get no new key just now.
    """
    unread = look_at_others(reach.context, tried)
    others = reach.context.fleet.others_serving(key.hash, tried)
    replaced = ending.replaced
    if others:
        rest = _through_target(reach, found, key, Replace(min(others)), yes=True)
        replaced = (*replaced, *rest.replaced)
    left = {*ending.without, *unread, *others} - {each.name for each in replaced}
    return replace(ending, replaced=replaced, without=tuple(sorted(left)))


def _switch_off(reach: Reach, found: FoundKey, key: IssuedKey, ending: Ending) -> Ending:
    """Disable the key at OpenRouter, whoever uses it."""
    switch(reach.context, key, off=True, by=operator(), command="leaked")
    refused = _is_refused(reach, found)
    return replace(ending, refused=refused, detail=ending.detail if refused else BY_HAND)


def _is_refused(reach: Reach, found: FoundKey, pauses: tuple[float, ...] = _PAUSES) -> bool:
    """Ask OpenRouter with the key, if we have it. What was disabled just now may work for another moment."""
    issuer, clock = reach.context.issuer, reach.context.clock
    for pause in pauses:
        clock.sleep(pause)
        if found.secret is not None:
            works = _accepted(issuer, found.secret) is not None
        else:
            works = cause_of_death(issuer.get(found.hash), clock.now()) is None
        if not works:
            return True
    return False


def _tell(leak: Leak, ending: Ending) -> None:
    for each in ending.replaced:
        say(f"{each.name}: {replaced(each)}")
    say_what_follows(ending.replaced)
    if ending.refused:
        say("OpenRouter refuses the key now." if leak.works else "There is nothing left to stop.")
    if ending.detail:
        warn(ending.detail)
    if ending.without:
        elsewhere = leak.outside is not None or leak.owner.role is Role.OF_ANOTHER
        warn(replace_later(ending.without, elsewhere=elsewhere))


def _document(found: FoundKey, leak: Leak, ending: Ending) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of leaked:
        role: as in `keys`, or `management` for a management key, or `other_account`
        worked, refused: whether the key worked before, and whether OpenRouter refuses it now
        replaced, without_key: the targets that have a new key, and those that may have no working
            key now
    """
    whose_key = "management" if leak.manages else str(leak.owner.role)
    return {
        "key": found.hash,
        "role": "other_account" if leak.is_of_another_account else whose_key,
        "target": leak.owner.target,
        "worked": leak.works,
        "refused": ending.refused,
        "replaced": [each.name for each in ending.replaced],
        "without_key": list(ending.without),
        "detail": ending.detail or None,
    }
