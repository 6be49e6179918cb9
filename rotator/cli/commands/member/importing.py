"""``member import``: many customers at once, from a file."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from math import inf
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.commands.member.csv_columns import MAPPABLE
from rotator.cli.commands.member.csv_ids import resolve_ids
from rotator.cli.commands.member.csv_input import Mistake, WrongList, column_name, read_limited
from rotator.cli.commands.member.csv_reader import CustomerList, Layout, read_customers
from rotator.cli.commands.member.update import save
from rotator.cli.common.options import group_option
from rotator.cli.common.session import ask, pass_session, say_where, services_for
from rotator.cli.output import counted, say, warn
from rotator.core.customers.group import Group
from rotator.core.customers.roster import Followed, Roster
from rotator.core.customers.scheduled_settings import is_dated, steps, what_comes
from rotator.core.customers.settings import SETTINGS, Member
from rotator.core.formatting import few, limit_of, quoted, similar
from rotator.core.spending.thresholds import refusal
from rotator.core.target import Access, Target
from rotator.engine.context import Context
from rotator.engine.customers.registry import WrongSettings
from rotator.engine.customers.store import who_waits
from rotator.engine.observation.key_watch import look_at
from rotator.errors import ServiceError
from rotator.services.group_summary import FEW_CUSTOMERS
from rotator.services.selection import chosen_list

_STDIN = Path("-")
_MOST = 20
"""So many mistakes of a file, or changes, are shown one by one."""


def _parse_mappings(_: click.Context, __: click.Parameter, values: Sequence[str]) -> dict[str, str]:
    mappings: dict[str, str] = {}
    for value in values:
        title, _equals, name = map(column_name, value.rpartition("="))
        if not title or name not in MAPPABLE:
            raise click.BadParameter(f"must be TITLE=NAME, with a NAME of {', '.join(MAPPABLE)}")
        if mappings.setdefault(title, name) != name:
            raise click.BadParameter(f"the column {quoted(title)} is mapped twice")
    return mappings


@click.command("import", short_help="Add and change customers from a CSV file.")
@click.argument(
    "file", type=click.Path(path_type=Path, exists=True, dir_okay=False, allow_dash=True)
)
@click.option("--dry-run", is_flag=True, help="Only say what would change.")
@click.option(
    "--map-column",
    metavar="TITLE=NAME",
    multiple=True,
    callback=_parse_mappings,
    help="Read a column as member or a setting; or, if it holds true and false, as active or suspended.",
)
@click.option("--ignore-column", metavar="TITLE", multiple=True, help="Skip a column.")
@click.option("--ignore-row", metavar="ID", multiple=True, help="Skip a row, such as Total.")
@click.option(
    "--match-ids",
    is_flag=True,
    help="Match ids to existing customers regardless of leading zeros and case.",
)
@click.option(
    "--new-member",
    metavar="ID",
    multiple=True,
    help="Add a customer whose row looks like a sum or like an existing customer.",
)
@group_option
@pass_session
def import_(
    session: Session,
    *,
    file: Path,
    dry_run: bool,
    map_column: Mapping[str, str],
    ignore_column: Sequence[str],
    ignore_row: Sequence[str],
    match_ids: bool,
    new_member: Sequence[str],
    group: str | None,
) -> int:
    """Add and change many customers at once, from a CSV file as spreadsheets save it.

    The first row names the columns: member, and any of state, plan, limit, limit_reset and policy.
    An empty cell leaves the setting as it is. With one mistake in the file nothing is changed.
    Customers who are not in the file stay as they are. If FILE is -, standard input is read.

    Other columns are ignored, unless they seem to restrict spending or access: then the import
    stops until you map or ignore them. Options that take a title or an id can be repeated.

    \b
    Examples:
      rotator member import customers.csv --dry-run
      rotator member import customers.csv --map-column budget=limit --ignore-row Total
    """
    if both := map_column.keys() & set(map(column_name, ignore_column)):
        raise click.UsageError(f"the column {quoted(min(both))} is both mapped and ignored")
    config = session.config()
    groups = chosen_list(config, group)
    listed = _customers_in(file, Layout(map_column, ignore_column, ignore_row))
    chosen = groups[0]
    if not dry_run:
        say_where(config)
    with services_for(config, "status" if dry_run else "member") as services:
        context = services.context()
        services.groups.follow(context)
        known = services.groups.roster(chosen)
        listed = resolve_ids(listed, known.members, match_ids=match_ids, new=new_member)
        settings = {name: row.settings for name, row in listed.rows.items()}
        mistakes = (*listed.mistakes, *_days_gone_by(listed, known, context.clock.now()))
        try:
            foreseen = services.groups.foresee(context, chosen, settings)
        except WrongSettings as wrong:
            mistakes += tuple(_mistakes_in(listed, wrong))
        if mistakes:
            raise _refused(file, mistakes)
        alike = _misspelt(listed, known, foreseen.roster, confirmed=new_member)
        _tell_changes(context, chosen, listed, known, foreseen, alike, in_full=dry_run)
        if dry_run:
            return exit_codes.DONE
        if alike:
            ask(f"Add {few([f'{new} beside {old}' for new, old in alike.items()])}?", yes=False)
        services.audit_start(context)
        if news := services.groups.news(context, chosen, settings):
            failed = save(services, context, groups, news)
            if failed:
                raise next(iter(failed.values()))
        services.groups.follow(context)
        found = [each for each in services.groups.members() if each.group == chosen]
    if new := len(settings.keys() - known.members.keys()):
        pace = config.openrouter.writes_per_minute
        say(f"{counted(new, 'first key')} to come, in about {max(1, new // pace)} min")
        say("`rotator run` makes them, and `rotator status` shows how far it is")
    elif news:
        say("`rotator run` does what has changed, and `rotator status` shows how far it is")
    waiting = tuple(name for each in found for name in each.followed.waiting)
    if waiting:
        warn(str(who_waits(chosen, waiting)))
        return exit_codes.ATTENTION
    return exit_codes.DONE


def _days_gone_by(listed: CustomerList, known: Roster, now: datetime) -> Iterator[Mistake]:
    """Yield new settings whose day is over. With last year's number, a trial would end at once."""
    for name, row in listed.rows.items():
        has = known.members[name].dated if name in known.members else {}
        for each, told in row.settings.items():
            if is_dated(each, told) and told != has.get(each):
                _, (day, _), *_ = steps(each, str(told))
                if day <= now:
                    yield Mistake(row.line, f"{day:%Y-%m-%d} has passed: write what counts now")


def _misspelt(
    listed: CustomerList, before: Roster, after: Roster, confirmed: Collection[str]
) -> dict[str, str]:
    """Return whom a list may mean that adds a customer only to stop them."""
    absent = before.members.keys() - listed.rows.keys()
    new = (name for name in listed.rows if name not in before.members and name not in confirmed)
    off = (name for name in new if after.members[name].access is not Access.ACTIVE)
    return {name: meant for name in islice(off, _MOST) if (meant := similar(name, absent, 0.8))}


def _customers_in(file: Path, layout: Layout) -> CustomerList:
    """Return the customers in a file.

    Raises:
        click.UsageError: it has none.
    """
    try:
        with click.open_file(file, "rb") as stream:
            data = read_limited(stream, 0 if file == _STDIN else file.stat().st_size)
        return read_customers(data, layout)
    except WrongList as wrong:
        raise _refused(file, wrong.mistakes) from None


def _mistakes_in(listed: CustomerList, wrong: WrongSettings) -> Iterator[Mistake]:
    """Yield what the group does not allow, with its line in the file."""
    for name, told in wrong.mistakes.items():
        row = listed.rows.get(name)
        line, settings = (row.line, row.settings) if row is not None else (0, {})
        meant = {each: x for each, x in settings.items() if each in told} or settings
        said = ", ".join(f"{column} {value}" for column, value in meant.items())
        yield Mistake(line, f"{said or name}: {told}")


def _refused(file: Path, mistakes: Iterable[Mistake]) -> click.UsageError:
    lines: dict[str, list[int]] = {}
    for each in sorted(mistakes):
        lines.setdefault(each.told, []).append(each.line)
    source = "standard input" if file == _STDIN else file
    told = [
        f"{source}{f':{first}' if first else ''}: {text}"
        + (f" (and in {counted(len(others), 'more row')})" if others else "")
        for text, (first, *others) in lines.items()
    ]
    more = len(told) - _MOST
    rest = [f"and {counted(more, 'more mistake')}"] if more > 0 else []
    return click.UsageError("\n".join(["nothing was changed:", *told[:_MOST], *rest]))


@dataclass(frozen=True, slots=True)
class _Customer:
    member: Member
    target: Target
    now: datetime

    def settings(self) -> dict[str, str]:
        others = (each for each in SETTINGS if each not in ("limit", "limit_reset"))
        return {
            "state": str(self.member.access),
            "limit": limit_of(self.target.key),
            **{each: str(getattr(self.member, each) or "default") for each in others},
            "later": what_comes(self.member.dated, self.now) or "nothing",
        }

    def works(self) -> bool:
        return self.member.access is Access.ACTIVE

    def may_spend_less(self, before: _Customer) -> bool:
        old, new = before.target.key, self.target.key
        least = inf if old.limit is None else old.limit
        is_lower = new.limit is not None and new.limit < least
        return is_lower or new.limit_reset != old.limit_reset


def _tell_changes(
    context: Context,
    group: Group,
    listed: CustomerList,
    before: Roster,
    foreseen: Followed,
    alike: Mapping[str, str],
    *,
    in_full: bool,
) -> None:
    """Say what a list changes, who is cut off by that, and who is not in it.

    Args:
        before: all customers as they are.
        foreseen: all customers as they will be.
        alike: new customers, and whom each may be.
        in_full: whether to show each change, or only the first.
    """
    now = context.clock.now()
    old, new = _customers(group, before, now), _customers(group, foreseen.roster, now)
    served = [name for name in listed.rows if name in old and old[name].works()]
    lowered = [
        new[name].target
        for name in served
        if new[name].works() and new[name].may_spend_less(old[name])
    ]
    over = _over_limit(context, group, lowered)
    hints = {name: f"is it {other}?" for name, other in alike.items()} | over
    changes = {
        name: "; ".join(filter(None, (told, hints.get(name))))
        for name in listed.rows
        if (told := _difference(old.get(name), new[name]))
    }
    for name in list(changes)[: None if in_full else _MOST]:
        say(f"{name}: {changes[name]}")
    if not in_full and len(changes) > _MOST:
        say(f"and {len(changes) - _MOST} more")
    number = len(listed.rows.keys() - old.keys())
    unchanged = len(listed.rows) - len(changes)
    say(f"{number} new, {len(changes) - number} changed, {unchanged} unchanged")
    cut = [name for name in served if name in over or not new[name].works()]
    if at_once := tuple(name for name in cut if name not in foreseen.waiting):
        say(f"{counted(len(at_once), 'customer')} cut off: {few(at_once, 5)}")
    if foreseen.waiting and in_full:
        say(str(who_waits(group, foreseen.waiting)))
    absent = tuple(
        name
        for name, each in before.members.items()
        if name not in listed.rows and each.access is not Access.ENDED
    )
    if absent:
        gone = [name for name in absent if name not in alike.values()]
        ends = f"; `rotator member end {gone[0]}` ends one" if gone else ""
        say(
            f"{counted(len(absent), 'customer')} not in the list: {few(absent, 5)}. They stay as they are{ends}"
        )
    if listed.ignored:
        say(f"ignored columns: {', '.join(listed.ignored)}")
    if listed.ignored_lines:
        say(f"ignored lines: {few([*map(str, listed.ignored_lines)], _MOST)}")


def _customers(group: Group, roster: Roster, now: datetime) -> dict[str, _Customer]:
    members, targets = roster.members.items(), group.targets(roster)
    return {
        name: _Customer(member, target, now)
        for (name, member), target in zip(members, targets, strict=True)
    }


def _difference(before: _Customer | None, after: _Customer) -> str:
    new = after.settings()
    if before is None:
        own = [
            f"{name} {value}" for name, value in new.items() if value not in ("default", "nothing")
        ]
        return ", ".join(["new", *own])
    old = before.settings()
    return ", ".join(f"{name} {old[name]} -> {new[name]}" for name in new if old[name] != new[name])


def _over_limit(context: Context, group: Group, targets: Collection[Target]) -> dict[str, str]:
    """Return by customer until when calls are refused because the new limit is spent already."""
    if len(targets) > FEW_CUSTOMERS:
        say(
            f"{len(targets)} get a lower limit, too many to ask who has spent it already: "
            f"`rotator spend {group.name}` shows what each has spent"
        )
        return {}
    try:
        seen = look_at(context, targets) if targets else []
    except ServiceError as error:
        warn(f"cannot tell who has spent a lower limit already: {error}")
        return {}
    return {
        each.target.name.removeprefix(f"{group.name}/"): told
        for each in seen
        if (told := refusal(each))
    }
