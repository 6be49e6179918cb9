"""``hold``, ``release``, ``retire``, ``adopt`` and ``rollback``."""

from __future__ import annotations

from datetime import datetime, timedelta

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.options import day, json_option, reason, timeout_option
from rotator.cli.common.runner import GOOD, command_each, command_one, finished, new_key, replaced
from rotator.cli.common.session import complete_target, pass_session, services_for
from rotator.cli.output import counted, document, say, short, warn
from rotator.config import Config
from rotator.core.customers.group import Group
from rotator.core.formatting import few
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.reasons import Reason
from rotator.engine.context import Context
from rotator.engine.observation.installation import adopt_all
from rotator.engine.operations.adopt import adopt_key
from rotator.engine.operations.hold import is_backing_off, place_hold, release_hold
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.storage.audit import note
from rotator.services.connection import operator
from rotator.wiring import Services


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.option(
    "--why",
    "--reason",
    required=True,
    type=reason,
    metavar="TEXT",
    help="The reason, which `rotator status` shows.",
)
@click.option(
    "--until",
    type=day,
    metavar="DAY",
    help="The day on which the hold ends by itself: a weekday or a date.",
)
@timeout_option
@pass_session
def hold(
    session: Session, *, name: str, why: str, until: datetime | None, timeout: timedelta | None
) -> int:
    """Pause a target: no key is rotated by schedule, disabled or deleted.

    The hold lasts until you release it, or until the day in --until begins, in this machine's time zone. Returns when no change is in progress any more. `rotator rotate NAME` still works.

    \b
    Examples:
      rotator hold billing-api --why "incident 4711"
      rotator hold billing-api --why "code freeze" --until friday
      rotator hold billing-api --why "code freeze" --until 2026-12-28
    """
    outcome, code = command_one(session, name, lambda each: place_hold(each, why, until), timeout)
    ends = f" until {until:%A, %Y-%m-%d %H:%M %Z}" if until is not None else ""
    held = f"{name} is on hold{ends}: {why} (`rotator release {name}` ends it)"
    return finished(outcome, code, held)


@click.command()
@click.argument("name", shell_complete=complete_target)
@timeout_option
@pass_session
def release(session: Session, *, name: str, timeout: timedelta | None) -> int:
    """End a hold, forget past failures, and do at once what is due.

    If too many customers were suspended or ended within 24 hours, the rest waits for you: NAME is one
    of them, or the group for all. With a group, all whose key failed are tried again, too; holds stay.

    \b
    Examples:
      rotator release billing-api
      rotator release customers
      rotator release customers/acme
    """
    config = session.config()
    if group := next((each for each in config.groups if each.name == name), None):
        return _release_group(config, group, timeout)
    waited: list[str] = []

    def first(services: Services, context: Context) -> None:
        for each in config.groups:
            if name.startswith(f"{each.name}/"):
                services.groups.follow(context)
                waited.extend(services.groups.release(context, each, name.partition("/")[2]))

    (outcome,), code = command_each(
        config,
        "release",
        [name],
        lambda each: release_hold(each, apply_settings=bool(waited)),
        timeout=timeout,
        first=first,
    )
    resume = f"`rotator member resume {name.partition('/')[2]}` switches its key on again"
    off = f"{name} is {outcome.reason}, so all its keys are off ({resume})"
    released = f"{name} is released{f': {outcome.detail}' if outcome.detail else ''}"
    is_off = outcome.reason in (Reason.SUSPENDED, Reason.ENDED)
    return finished(outcome, code, off if is_off else released)


def _release_group(config: Config, group: Group, timeout: timedelta | None) -> int:
    released: list[str] = []

    def first(services: Services, context: Context) -> None:
        note(context, "release", group.name, operator())
        released.extend(services.groups.release(context, group))
        if released:
            say(f"{group.name}: {counted(len(released), 'customer')} released: {few(released, 5)}")

    def again(each: Operation) -> Outcome:
        is_meant = each.name.startswith(f"{group.name}/") and is_backing_off(each)
        return release_hold(each) if is_meant else Outcome(each.name, Verdict.UNCHANGED)

    outcomes, _ = command_each(config, "release", None, again, timeout=timeout, first=first)
    if tried := [each.name.partition("/")[2] for each in outcomes if each.verdict is Verdict.DONE]:
        say(f"{group.name}: {counted(len(tried), 'customer')} tried again: {few(tried, 5)}")
    if released or tried:
        say("`rotator run` does what their settings say, `rotator status` shows how far it is")
    else:
        say(f"no customer of {group.name} was waiting")
    for each in outcomes:
        if each.verdict not in GOOD:
            warn(f"{each.name}: {each.detail}")
    return exit_codes.DONE


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.argument("key", metavar="[HASH]", required=False)
@timeout_option
@json_option
@pass_session
def retire(
    session: Session, *, name: str, key: str | None, timeout: timedelta | None, as_json: bool
) -> int:
    """Disable old keys of a target now, even if they are still used.

    Returns when they are disabled. Applications that still use them fail from then on. The
    served key is never touched. HASH is an old key's hash from `rotator status NAME`, or how it
    begins. Without it, all old keys of the target are disabled.

    Exit code: 0 they are disabled, or there were none; 1 a key still works, the message says why.

    \b
    Examples:
      rotator retire billing-api
      rotator retire billing-api 3f9a21c07b44
    """
    outcome, code = command_one(session, name, lambda command: retire_keys(command, key), timeout)
    done = [f"{name}: {short(each)} is disabled" for each in outcome.keys]
    none = f"{name} has no old key that still works"
    shown = {"disabled": list(outcome.keys)} if as_json else None
    return finished(outcome, code, *(done or [none]), shown=shown)


@click.command()
@click.argument("name", required=False, shell_complete=complete_target)
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Vault was restored, moved or lost: take over all keys of this `instance`.",
)
@timeout_option
@json_option
@pass_session
def adopt(
    session: Session,
    *,
    name: str | None,
    everything: bool,
    timeout: timedelta | None,
    as_json: bool,
) -> int:
    """Take over the key that a target serves, without replacing it now.

    The daemon takes over keys of the account by itself when it sees them. This command looks
    again now, and lets an overdue key wait for its next scheduled rotation.

    After Vault was restored from a backup, it does not know the account's newer keys. With --all
    they become old keys, and go as after any rotation. If this Vault is a copy that somebody else
    goes on using, set `vault.copy_of` instead.

    Exit code: 0 rotator manages the key; 1 failed; 3 the value is not a key of this account.

    \b
    Examples:
      rotator adopt billing-api
      rotator adopt --all                after Vault was restored or moved
    """
    if (name is None) is not everything:
        both = "name a target or use --all, not both"
        raise click.UsageError(both if everything else "name a target, or use --all")
    if name is None:
        return _adopt_all(session, as_json=as_json)
    outcome, code = command_one(session, name, adopt_key, timeout)
    is_new = outcome.verdict is Verdict.ADOPTED
    how = "is managed by rotator now" if is_new else "was made by rotator"
    done = f"{name}: {short(outcome.new)} {how} (version {outcome.version})"
    shown = {"key": outcome.new, "secret_version": outcome.version} if as_json else None
    return finished(outcome, code, done, shown=shown)


def _adopt_all(session: Session, *, as_json: bool) -> int:
    """Answer for the whole installation whose the keys are that Vault does not know."""
    config = session.config()
    with services_for(config, "adopt") as services:
        context = services.context(asks=False)
        services.audit_start(context)
        note(context, "adopt", None, operator(), "--all")
        installation = adopt_all(context, services.wanted())
    if as_json:
        document({"instance": config.instance, "installation": installation.id})
        return exit_codes.DONE
    say(f'all keys of the instance "{config.instance}" belong to this installation')
    say("`rotator run` takes over those that Vault does not know, within a minute")
    return exit_codes.DONE


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.argument("key", metavar="[HASH]", required=False)
@timeout_option
@json_option
@pass_session
def rollback(
    session: Session, *, name: str, key: str | None, timeout: timedelta | None, as_json: bool
) -> int:
    """Serve the previous key again. Works until that key is deleted, also during a hold.

    The old key is enabled if necessary and checked, then its value is published again
    from an older version of the secret. Other fields stay as they are. The newer key gets a
    full grace period, and the schedule starts again.

    HASH is an old key's hash from `rotator status NAME`, or how it begins. Without it, the key
    that was served last is used.

    Exit code: 0 it is served; 1 failed or not done in time; 3 something needs attention first.

    \b
    Examples:
      rotator rollback billing-api
      rotator rollback billing-api 3f9a21c07b44
    """
    outcome, code = command_one(session, name, lambda command: roll_back_key(command, key), timeout)
    done = f"{name}: {replaced(outcome)}"
    if outcome.verdict is Verdict.UNCHANGED:
        done = f"{name}: {short(outcome.new)} is already served (version {outcome.version})"
    return finished(outcome, code, done, shown=new_key(outcome) if as_json else None)
