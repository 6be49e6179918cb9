"""``keys``: every key of the account, what it spent, and what it could still spend."""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from rotator.cli.app import CliSession
from rotator.cli.common.options import csv_option, json_option, parse_duration_option
from rotator.cli.common.session import is_confirmed, pass_session, terminal_caller
from rotator.cli.common.standalone import (
    base_url_option,
    exit_on_service_error,
    key_file_option,
    read_standalone_access,
    should_use_configuration,
)
from rotator.cli.output import (
    echo,
    is_terminal,
    print_csv,
    print_json,
    print_table,
    short_hash,
    warn,
)
from rotator.core.formatting import (
    format_age,
    format_limit,
    format_money,
    format_time_ago,
    format_timestamp,
    pluralize,
)
from rotator.core.keys.model import IssuedKey
from rotator.core.keys.owner import KeyOwner, KeyRole
from rotator.services.keys import KeyListEntry, KeyStateRequest, change_key_state, list_keys
from rotator.services.operation_runner import format_propagation_warning

_DEFAULT_IDLE_THRESHOLD = timedelta(days=90)
_MAX_ROWS_ON_TERMINAL = 40


@click.group(invoke_without_command=True)
@click.option(
    "--idle",
    type=parse_duration_option,
    metavar="DURATION",
    help="Only keys that were not used for so long, such as 90d.",
)
@click.option("--unlimited", is_flag=True, help="Only working keys without a spending limit.")
@key_file_option
@base_url_option(help="Where OpenRouter is, without a configuration.")
@click.option("--all", "everything", is_flag=True, help="Show every line, also on a terminal.")
@csv_option
@json_option
@pass_session
@click.pass_context
def keys(
    ctx: click.Context,
    session: CliSession,
    *,
    idle: timedelta | None,
    unlimited: bool,
    key_file: Path | None,
    base_url: str,
    everything: bool,
    as_csv: bool,
    as_json: bool,
) -> None:
    """Show every key of the account: its last use, what it spent, and what it could still spend.

    All this needs is a management key: in OPENROUTER_MANAGEMENT_KEY, or in --key-file. With a
    configuration it uses the management key named there, and also says whose key it is. It changes
    nothing.

    \b
    Examples:
      rotator keys                       needs no configuration
      rotator keys --idle 90d            keys that nobody needs any more
      rotator keys --unlimited --csv > keys.csv
      rotator keys disable 3f9a21c07b44
    """
    if ctx.invoked_subcommand is not None:
        return
    if as_csv and as_json:
        raise click.UsageError("use --csv or --json, not both")
    if key_file is None and should_use_configuration(session):
        entries = list_keys(session.load_config(lenient=True), terminal_caller())
    else:
        access = read_standalone_access(session, base_url, key_file)
        with exit_on_service_error():
            entries = list_keys(access, terminal_caller())
    shown = [
        row
        for row in entries
        if (idle is None or row.is_idle(idle))
        and (not unlimited or (row.state == "works" and row.key.limit is None))
    ]
    if as_json:
        print_json({"keys": [_entry_fields(row) for row in shown]})
    elif as_csv:
        print_csv(_COLUMNS, ([*_entry_fields(row).values()] for row in shown))
    else:
        _print_table(shown, show_all=everything)
        _print_summary(entries, idle or _DEFAULT_IDLE_THRESHOLD)


def _print_table(rows: list[KeyListEntry], *, show_all: bool) -> None:
    shown = rows if show_all or not is_terminal() else rows[:_MAX_ROWS_ON_TERMINAL]
    several = len({row.workspace for row in rows}) > 1
    owned = any(row.owner is not None for row in rows)
    head = ["KEY", "NAME", "LAST USE", "THIS MONTH", "LIMIT", "CAN STILL SPEND"]
    head += ["WORKSPACE"] * several + ["WHOSE"] * owned
    lines = []
    for row in shown:
        key = row.key
        left = "no limit" if row.remaining_budget is None else format_money(row.remaining_budget)
        line = [
            short_hash(key.hash),
            key.name,
            format_time_ago(key.last_used_at, row.listed_at)
            if key.last_used_at is not None
            else "never",
            format_money(key.credits.monthly),
            "none" if key.limit is None else format_limit(key.limit, key.limit_reset),
            left if row.state == "works" else row.state,
        ]
        lines.append(line + [row.workspace] * several + [_format_owner(row.owner)] * owned)
    if lines:
        print_table(head, lines, right_aligned=(3, 4, 5))
    if len(shown) < len(rows):
        echo(f"... and {len(rows) - len(shown)} more, see --all")
    echo()


def _format_owner(owner: KeyOwner | None) -> str:
    if owner is None or owner.target is None:
        return "unknown"
    notes = {
        KeyRole.OLD: " (old key)",
        KeyRole.LEFT_BEHIND: " (left behind)",
        KeyRole.OF_ANOTHER: " (another installation)",
    }
    return owner.target + notes.get(owner.role, "")


def _print_summary(rows: list[KeyListEntry], idle: timedelta) -> None:
    """Say in three sentences what the account has, what it spends, and what nobody uses."""
    working = [row for row in rows if row.state == "works"]
    spaces = len({row.workspace for row in rows})
    where = f" in {spaces} workspaces" if spaces > 1 else ""
    echo(f"The account has {pluralize(len(rows), 'key')}{where}; {len(working)} can be used.")
    spent = sum(row.key.credits.monthly or 0.0 for row in rows)
    left = sum(row.remaining_budget or 0.0 for row in working)
    unlimited = sum(row.remaining_budget is None for row in working)
    endless = (
        f"; {unlimited} more {'has' if unlimited == 1 else 'have'} no limit" if unlimited else ""
    )
    echo(
        f"They spent {format_money(spent)} this month, and could still spend {format_money(left)}{endless}."
    )
    unused = sum(row.is_idle(idle) for row in working)
    days = format_age(idle.total_seconds())
    if unused:
        echo(f"Unused for {days}: {unused} of the working keys; see `rotator keys --idle {days}`.")
    else:
        echo(f"No working key has been unused for {days}.")


_COLUMNS = (
    "hash", "name", "workspace", "state", "created_at", "last_used_at", "expires_at",
    "spent_today", "spent_this_week", "spent_this_month", "byok_this_month",
    "limit", "limit_reset", "can_spend", "target", "role",
)  # fmt: skip


def _entry_fields(row: KeyListEntry) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of keys:
        state: `works`, `disabled` or `expired`
        spent_today, spent_this_week, spent_this_month: OpenRouter's credits. `byok_this_month` is
            what was spent with your own provider keys
        can_spend: what is left of the limit until it resets; null without a limit
        role: whose it is, if there is a configuration: {KeyRole}
    """
    key, owner = row.key, row.owner
    values = (
        key.hash, key.name, row.workspace, row.state,
        format_timestamp(key.created_at), format_timestamp(key.last_used_at), format_timestamp(key.expires_at),
        key.credits.daily, key.credits.weekly, key.credits.monthly, key.byok.monthly,
        key.limit, key.limit_reset, row.remaining_budget,
        owner.target if owner is not None else None,
        str(owner.role) if owner is not None else None,
    )  # fmt: skip
    return dict(zip(_COLUMNS, values, strict=True))


@keys.command(short_help="Disable a key that is not needed any more.")
@click.argument("key", metavar="HASH")
@click.option("--yes", is_flag=True, help="Do not ask.")
@pass_session
def disable(session: CliSession, *, key: str, yes: bool) -> None:
    """Disable a key of the account. `rotator keys enable HASH` enables it again.

    HASH is a key's hash from `rotator keys`, or how it begins. A key that a target serves or still
    remembers is refused. This needs the configuration, since the audit trail records it.

    \b
    Examples:
      rotator keys disable 3f9a21c07b44
      rotator keys disable 3f9a21c07b44 --yes
    """
    _change_state(session, KeyStateRequest(key, disabled=True), yes=yes)


@keys.command(short_help="Switch a disabled key on again.")
@click.argument("key", metavar="HASH")
@pass_session
def enable(session: CliSession, *, key: str) -> None:
    """Enable a key that `rotator keys disable` disabled.

    \b
    Examples:
      rotator keys enable 3f9a21c07b44
    """
    _change_state(session, KeyStateRequest(key, disabled=False))


def _change_state(session: CliSession, request: KeyStateRequest, *, yes: bool = False) -> None:
    def confirm(entry: KeyListEntry) -> bool:
        key = entry.key
        last_use = (
            format_time_ago(key.last_used_at, entry.listed_at) if key.last_used_at else "never"
        )
        # A script has no terminal, and needs no --yes: `keys enable` undoes the change.
        question = f"Last use of {_format_key(key)}: {last_use}. Disable it?"
        return not os.isatty(0) or is_confirmed(question, yes=yes)

    result = change_key_state(session.load_config(), request, terminal_caller(), confirm)
    name, state = _format_key(result.key), "disabled" if request.disabled else "enabled"
    if not result.changed:
        echo(f"{name} is already {state}")
        return
    undo = f" (`rotator keys enable {short_hash(result.key.hash)}` enables it again)"
    echo(f"{name} is {state}{undo if request.disabled else ''}")
    if result.propagation_seconds:
        warn(format_propagation_warning(result.propagation_seconds))


def _format_key(key: IssuedKey) -> str:
    return f"{short_hash(key.hash)} ({key.name})"
