"""``rotator history``: show past events of targets."""

from datetime import date, datetime, time

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.history_format import entry_to_json, format_entry, format_entry_time
from rotator.cli.common.options import json_option
from rotator.cli.common.session import complete_target, pass_session, resolve_names, terminal_caller
from rotator.cli.output import echo, print_json, warn
from rotator.core.formatting import format_names, format_timestamp
from rotator.core.scheduling.durations import parse_duration
from rotator.services.audit.history import HistoryGap, HistoryRequest, read_history
from rotator.services.common.clock import current_time


def _parse_since(value: str) -> datetime:
    """Return the time that ``--since`` means: a duration before now, or a date's local midnight."""
    now = current_time()
    try:
        return now - parse_duration(value)
    except ValueError:
        pass
    try:
        midnight = datetime.combine(date.fromisoformat(value), time()).astimezone()
    except ValueError, OverflowError:
        message = "must be a duration such as 7d or 12h, or a date such as 2026-12-24"
        raise click.BadParameter(message) from None
    if midnight > now:
        raise click.BadParameter("must be in the past")
    return midnight


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME...]", shell_complete=complete_target)
@click.option(
    "--since",
    metavar="WHEN",
    default="30d",
    type=_parse_since,
    help="Show events since this time: a duration such as 7d, or a date such as 2026-12-24.  [default: 30d]",
)
@json_option
@pass_session
def history(session: CliSession, *, names: tuple[str, ...], since: datetime, as_json: bool) -> int:
    """Show past rotations and other events, oldest first.

    With the NAME of a target, show only that target's events.

    The events come from the audit trail on this machine. If the audit trail does not cover the whole
    period, rotator fills the gap from the state that it stores for each target (its ledger), which
    has less detail.

    \b
    Examples:
      rotator history
      rotator history billing-api --since 7d

    \b
    Exit codes:
      0  success
      1  part of the audit trail is unreadable, and the rest has no events
    """
    config = session.load_config(lenient=True)
    names = resolve_names(config, names)
    result = read_history(config, HistoryRequest(names, since), terminal_caller())
    notes = [str(result.vault_error)] if result.vault_error is not None else []
    if result.gap is not None:
        notes.append(f"{_describe_gap(result.gap)}.{_describe_fallback(result.gap)}")
    for note in notes:
        warn(note)
    if as_json:
        entries = [entry_to_json(entry) for entry in result.entries]
        print_json({"since": format_timestamp(since), "entries": entries, "notes": notes})
    else:
        now = current_time()
        for entry in result.entries:
            echo(format_entry(entry, now, with_target=len(names) != 1), indent=15)
        if not result.entries and not result.inconclusive:
            echo(f"No events found since {format_entry_time(since, now).strip()}.")
    return exit_codes.FAILURE if result.inconclusive else exit_codes.DONE


def _describe_gap(gap: HistoryGap) -> str:
    """Return why the audit trail does not cover the whole period, and what to do about it."""
    if gap.audit_path is None:
        return "the audit trail is on standard output: see the log of `rotator run`"
    if unreadable := gap.unreadable_files:
        first_cause = next(iter(unreadable.values()))
        files = [file for file, cause in unreadable.items() if cause == first_cause]
        others = [f"{file} ({cause})" for file, cause in unreadable.items() if cause != first_cause]
        return "cannot read " + "; ".join([f"{format_names(files)} ({first_cause})", *others])
    if gap.trail_start is None:
        return f"there is no audit trail at {gap.audit_path}: run this command on the machine where rotator runs"
    start = format_entry_time(gap.trail_start, current_time()).strip()
    return f"the audit trail here begins on {start}: older files may be in a backup"


def _describe_fallback(gap: HistoryGap) -> str:
    """Return a sentence on how the ledgers fill the gap, with a leading space, or ""."""
    if gap.skipped_targets:
        return (
            f" To see the history in the ledgers, name some of the {gap.skipped_targets} targets."
        )
    if gap.filled_from_ledgers:
        subject = "Older events" if gap.trail_start is not None else "These events"
        return f" {subject} come from the ledgers, which have less detail."
    return ""
