"""``member import``: add and change many customers from a CSV file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.options import group_option
from rotator.cli.common.session import ask, pass_session, say_where, terminal_caller
from rotator.cli.output import say, warn
from rotator.core.formatting import few, pluralize, quoted
from rotator.services.csv_import.columns import MAPPABLE
from rotator.services.csv_import.preview import ImportPreview, RowChange
from rotator.services.csv_import.reader import CustomerList, Layout, read_customers
from rotator.services.csv_import.records import Mistake, WrongList, column_name, read_limited
from rotator.services.csv_import.workflow import ImportRequest, import_customers
from rotator.services.selection import chosen_list

_STDIN = Path("-")
_MAX_PRINTED_LINES = 20
"""Validation errors, or changes, that are printed individually. The rest are only counted."""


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
    try:
        customer_file = _read_file(file, Layout(map_column, ignore_column, ignore_row))
        if not dry_run:
            say_where(config)
        result = import_customers(
            config,
            ImportRequest(
                groups,
                customer_file,
                dry_run=dry_run,
                match_ids=match_ids,
                confirmed_new_ids=new_member,
            ),
            terminal_caller(),
            on_preview=partial(_print_preview, group_name=groups[0].name, dry_run=dry_run),
            confirm_typos=_confirm_typos,
        )
    except WrongList as error:
        raise click.UsageError(_format_errors(file, error.mistakes)) from None
    if result.added_count:
        minutes = max(1, result.added_count // config.openrouter.writes_per_minute)
        say(f"{pluralize(result.added_count, 'first key')} to come, in about {minutes} min")
        say("`rotator run` makes them, and `rotator status` shows how far it is")
    elif result.written_count:
        say("`rotator run` does what has changed, and `rotator status` shows how far it is")
    if result.deferred_stops_warning is not None:
        warn(result.deferred_stops_warning)
        return exit_codes.ATTENTION
    return exit_codes.DONE


def _read_file(file: Path, layout: Layout) -> CustomerList:
    with click.open_file(file, "rb") as stream:
        data = read_limited(stream, 0 if file == _STDIN else file.stat().st_size)
    return read_customers(data, layout)


def _confirm_typos(typos: Mapping[str, str]) -> bool:
    """Ask on a terminal, and abort if the operator declines. A script is not asked."""
    ask(f"Add {few([f'{new} beside {existing}' for new, existing in typos.items()])}?", yes=False)
    return True


def _format_errors(file: Path, errors: Iterable[Mistake]) -> str:
    """List validation errors by line. An error that occurs in several rows is listed once."""
    lines_by_message: dict[str, list[int]] = {}
    for error in sorted(errors):
        lines_by_message.setdefault(error.told, []).append(error.line)
    source = "standard input" if file == _STDIN else file
    messages = [
        f"{source}{f':{first_line}' if first_line else ''}: {message}"
        + (f" (and in {pluralize(len(other_lines), 'more row')})" if other_lines else "")
        for message, (first_line, *other_lines) in lines_by_message.items()
    ]
    omitted = len(messages) - _MAX_PRINTED_LINES
    footer = [f"and {pluralize(omitted, 'more mistake')}"] if omitted > 0 else []
    return "\n".join(["nothing was changed:", *messages[:_MAX_PRINTED_LINES], *footer])


def _print_preview(preview: ImportPreview, *, group_name: str, dry_run: bool) -> None:
    """Print what the import changes. Only a dry run lists every change."""
    if preview.unchecked_limit_count:
        say(
            f"{preview.unchecked_limit_count} get a lower limit, too many to ask who has spent it "
            f"already: `rotator spend {group_name}` shows what each has spent"
        )
    changes = preview.changes
    printed = changes if dry_run else changes[:_MAX_PRINTED_LINES]
    for change in printed:
        similar_id = preview.possible_typos.get(change.customer)
        hint = f"is it {similar_id}?" if similar_id else change.limit_reached
        say(f"{change.customer}: {_format_change(change)}{f'; {hint}' if hint else ''}")
    if len(changes) > len(printed):
        say(f"and {len(changes) - len(printed)} more")
    added = sum(change.before is None for change in changes)
    say(f"{added} new, {len(changes) - added} changed, {preview.unchanged_count} unchanged")
    if preview.cut_off:
        say(f"{pluralize(len(preview.cut_off), 'customer')} cut off: {few(preview.cut_off, 5)}")
    if dry_run and preview.deferred_stops_warning is not None:
        say(preview.deferred_stops_warning)
    if preview.absent:
        _print_absent(preview)
    if preview.ignored_columns:
        say(f"ignored columns: {', '.join(preview.ignored_columns)}")
    if preview.ignored_lines:
        say(f"ignored lines: {few([*map(str, preview.ignored_lines)], _MAX_PRINTED_LINES)}")


def _format_change(change: RowChange) -> str:
    before, after = change.before, change.after
    if before is None:
        given = (
            f"{name} {value}"
            for name, value in after.items()
            if value not in ("default", "nothing")
        )
        return ", ".join(["new", *given])
    return ", ".join(
        f"{name} {before[name]} -> {value}"
        for name, value in after.items()
        if before[name] != value
    )


def _print_absent(preview: ImportPreview) -> None:
    # Do not suggest ending a customer who may be in the file under a misspelled id.
    misspelled = preview.possible_typos.values()
    example = next((customer for customer in preview.absent if customer not in misspelled), None)
    hint = f"; `rotator member end {example}` ends one" if example is not None else ""
    say(
        f"{pluralize(len(preview.absent), 'customer')} not in the list: {few(preview.absent, 5)}. "
        f"They stay as they are{hint}"
    )
