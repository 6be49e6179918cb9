"""``member``: customers of a group, by hand."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypeVar

import click

from rotator.cli.app import Session
from rotator.cli.commands.member.importing import import_
from rotator.cli.commands.member.listing import list_
from rotator.cli.commands.member.suspend import suspend as suspend_customers
from rotator.cli.commands.member.update import change
from rotator.cli.common.options import day, group_option, json_option, reason, timeout_option
from rotator.cli.common.session import pass_session
from rotator.core.customers.scheduled_settings import changing, from_day, instead, to_come, value_at
from rotator.core.customers.settings import (
    DEFAULT,
    SETTINGS,
    Member,
    change_meant,
    read_setting,
    written,
)
from rotator.core.target import NEVER

C = TypeVar("C", bound=Callable[..., Any])

_PERIODS = {"day": "daily", "week": "weekly", "month": "monthly", NEVER: NEVER}


@click.group()
def member() -> None:
    """Look after the customers of a [[group]]. A sign-up service can do the same through Vault.

    \b
    Examples:
      rotator member add acme --plan pro
      rotator member suspend acme --why "has not paid"
      rotator member import customers.csv --dry-run
    """


def _limit(value: str) -> dict[str, Any]:
    """Read ``20``, ``20/month``, ``20/never``, ``unlimited`` or ``default`` as settings."""
    if value == "unlimited":
        return {"limit": value}
    if value == "default":
        return {"limit": value, "limit_reset": value}
    amount, slash, period = value.partition("/")
    limit: dict[str, Any] = {}
    if change_meant(amount) is not None:  # refused where the present limit is known
        limit = {"limit": amount}
    elif "+" not in amount:
        with suppress(ValueError):
            limit = {"limit": read_setting("limit", float(amount))}
    if not limit or (slash and period not in _PERIODS):
        raise click.BadParameter(
            "must be as in 20, 20/day, 20/week, 20/month, 20/never, unlimited, default"
        )
    return {**limit, "limit_reset": _PERIODS[period]} if slash else limit


_why = click.option(
    "--why", type=reason, metavar="TEXT", help="The reason, which `rotator history` shows."
)


def _shared(command: C) -> C:
    for option in (
        json_option,
        timeout_option,
        group_option,
        _why,
        click.argument("names", nargs=-1, required=True, metavar="NAME..."),
    ):
        command = option(command)
    return command


def _settings(command: C) -> C:
    """Add an option for each setting."""
    for option in (
        click.option("--policy", metavar="NAME", help="The policy, or `default`."),
        click.option(
            "--plan", metavar="NAME", help="One of the group's plans, or `default` for none."
        ),
        click.option(
            "--limit",
            type=_limit,
            metavar="USD[/PERIOD]",
            help="Such as 20/month, 20/never (for life), 20 (the period stays), unlimited, or default.",
        ),
    ):
        command = option(command)
    return command


def _take_settings(options: dict[str, Any]) -> dict[str, Any]:
    """Take the settings out of a command's options, and return those that were given."""
    limit = options.pop("limit") or {}
    others = {name: options.pop(name) for name in SETTINGS if name in options}
    return limit | {name: each for name, each in others.items() if each is not None}


_yes = click.option(
    "--yes", is_flag=True, help="Do not ask before more than the group's `max_ended` are stopped."
)


def _day(name: str, text: str) -> Callable[[C], C]:
    told = f"{text}: a weekday or a date, which begins at midnight UTC."
    return click.option(name, type=lambda value: day(value, UTC), metavar="DAY", help=told)


@member.command()
@_day("--until", "The day on which their keys end")
@_settings
@_shared
@pass_session
def add(session: Session, /, *, names: tuple[str, ...], until: datetime | None, **how: Any) -> int:
    """Add customers. Returns when their keys are served.

    \b
    Examples:
      rotator member add acme beta
      rotator member add acme --plan pro
      rotator member add acme --until 2027-01-15          a trial
      rotator member add acme --limit 20/month --json     in a group without plans
    """
    state = "active" if until is None else changing("active", until, "ended")
    settings = {"state": state, **_take_settings(how)}
    return change(session, names, settings, is_new=True, **how)


@member.command("set")
@_day("--until", "The day on which a --plan or a higher --limit ends by itself")
@_day("--from", "The day from which it counts")
@_settings
@_yes
@_shared
@pass_session
def set_(session: Session, /, *, names: tuple[str, ...], until: datetime | None, **how: Any) -> int:
    """Change the plan, limit or policy of customers. What you leave out stays.

    \b
    Examples:
      rotator member set acme beta --plan pro
      rotator member set acme --plan free --from 2027-02-01
      rotator member set acme --limit 100 --until friday
      rotator member set acme --limit 50/month            in a group without plans
    """
    settings, starts = _take_settings(how), how.pop("from")
    if not settings:
        raise click.UsageError("say what to change: --plan, --limit or --policy")
    if until is None and starts is None:
        return change(session, names, settings, **how)
    if until is not None and starts is not None:
        raise click.UsageError("give --from or --until, not both")
    default = until is not None and DEFAULT in settings.values()
    is_credit = starts is not None and settings.keys() == {"plan", "limit"}
    if (settings.keys() not in ({"plan"}, {"limit"}) and not is_credit) or default:
        needs = "need either a --plan, or a --limit without a period, as in --limit 100"
        raise click.UsageError(f"--from and --until {needs}")
    if until is not None and "limit" in settings:
        return change(session, names, settings, until=until, **how)
    return change(session, names, settings, dated=partial(_on_day, settings, starts, until), **how)


def _on_day(
    settings: Mapping[str, Any],
    starts: datetime | None,
    ends: datetime | None,
    member: Member,
    now: datetime,
) -> dict[str, Any]:
    """Return settings that count from a day on, or until one. Else those count that the customer has."""
    has = {"state": member.access, "plan": member.plan, "limit": written(member.limit)}
    name = next(each for each in has if each in settings)  # a limit beside a plan is credit for it
    value, own = settings[name], DEFAULT if has[name] is None else has[name]
    when = starts or ends
    assert when is not None  # or there is no day
    then = value_at(name, member.dated.get(name, str(own)), when)
    if value == "suspended" and then == "ended":
        return {name: instead(name, own, member.dated, now)}
    if starts is not None:
        told = from_day(name, own, when, value, member.dated, now)
        # Who is suspended still ends on their day.
        return {
            **settings,
            name: instead(name, told, member.dated, when) if value == "suspended" else told,
        }
    if then == value:
        told = (
            f"{name} {value} counts then, too: `--{name} NAME --from DAY` says what comes after it"
        )
        raise click.UsageError(told)
    return {name: changing(value, when, instead(name, then, member.dated, when))}


def _resumed(member: Member, now: datetime) -> dict[str, str]:
    """Return the state of a customer who is served again, until the day on which they end anyway."""
    coming = to_come(member.dated, now)
    ends = [at for at, name, value in coming if name == "state" and value == "ended"]
    return {"state": changing("active", ends[0], "ended") if ends else "active"}


@member.command()
@_day("--from", "The day from which it counts, unless you `resume` them before")
@click.option("--lock", is_flag=True, help="Only `resume` ends it, whatever others write.")
@_yes
@_shared
@pass_session
def suspend(session: Session, /, *, names: tuple[str, ...], **how: Any) -> int:
    """Disable all keys of customers, until `resume`.

    \b
    Examples:
      rotator member suspend acme
      rotator member suspend acme --from 2027-01-07 --why "card expired"
      rotator member suspend acme beta --lock
    """
    starts = how.pop("from")
    if starts is None:
        return suspend_customers(session, names, **how)
    if how.pop("lock"):
        raise click.UsageError("give --from or --lock, not both")
    return _state_from(session, names, "suspended", starts, **how)


@member.command(short_help="Switch the keys of customers on again.")
@click.option("--stay", is_flag=True, help="Also remove the day on which they would end.")
@_shared
@pass_session
def resume(session: Session, /, *, names: tuple[str, ...], **how: Any) -> int:
    """Switch the keys of suspended or ended customers on again.

    Customers who are on a trial, or have cancelled, still end on their day, unless you add
    --stay.

    \b
    Examples:
      rotator member resume acme
      rotator member resume acme --stay                   has paid on the trial
    """
    dated = None if how.pop("stay") else _resumed
    return change(session, names, {"state": "active"}, dated=dated, **how)


@member.command(short_help="Disable all keys of customers who have left.")
@_day("--from", "The day on which they leave")
@_yes
@_shared
@pass_session
def end(session: Session, /, *, names: tuple[str, ...], **how: Any) -> int:
    """Disable all keys of customers who have left, and delete them after the quarantine.

    \b
    Examples:
      rotator member end acme
      rotator member end acme --from 2027-02-01     `member resume acme --stay` takes it back
    """
    starts = how.pop("from")
    if starts is None:
        return change(session, names, {"state": "ended"}, **how)
    return _state_from(session, names, "ended", starts, **how)


def _state_from(
    session: Session, names: tuple[str, ...], state: str, starts: datetime, **how: Any
) -> int:
    dated = partial(_on_day, {"state": state}, starts, None)
    return change(session, names, {}, dated=dated, **how)


member.add_command(list_)
member.add_command(import_)
