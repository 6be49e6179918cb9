"""``rotator keys``: list all keys of the account, and disable or enable an unmanaged key."""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from rotator.cli.app import CliSession
from rotator.cli.common.network_options import network_options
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
from rotator.services.standalone import NetworkOptions

_DEFAULT_IDLE_THRESHOLD = timedelta(days=90)
_MAX_ROWS_ON_TERMINAL = 40


@click.group(invoke_without_command=True)
@click.option(
    "--idle",
    type=parse_duration_option,
    metavar="DURATION",
    help="Show only keys that have been unused for this long, such as 90d.",
)
@click.option(
    "--unlimited", is_flag=True, help="Show only working keys that have no spending limit."
)
@key_file_option
@base_url_option(help="The URL of the OpenRouter API, when running without a configuration.")
@network_options
@click.option("--all", "everything", is_flag=True, help="Do not shorten a long list on a terminal.")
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
    network: NetworkOptions,
    everything: bool,
    as_csv: bool,
    as_json: bool,
) -> None:
    """List all keys of the OpenRouter account, with last use, spending and limit.

    The list includes keys that rotator does not manage. Listing changes nothing.

    No configuration is needed if you provide an OpenRouter management key in
    OPENROUTER_MANAGEMENT_KEY or with --key-file. With a configuration, the command uses the
    configured management key, and also shows which target owns each key.

    \b
    Examples:
      rotator keys
      rotator keys --idle 90d   # find unused keys
      rotator keys --unlimited --csv > keys.csv
      rotator keys disable 3f9a21c07b44
    """
    if ctx.invoked_subcommand is not None:
        return
    if as_csv and as_json:
        raise click.UsageError("use --csv or --json, not both")
    if key_file is None and should_use_configuration(session):
        entries = list_keys(network.override(session.load_config(lenient=True)), terminal_caller())
    else:
        access = read_standalone_access(session, base_url, key_file, network)
        with exit_on_service_error():
            entries = list_keys(access, terminal_caller())
    matching = [
        entry
        for entry in entries
        if (idle is None or entry.is_idle(idle))
        and (not unlimited or (entry.state == "works" and entry.key.limit is None))
    ]
    if as_json:
        print_json({"keys": [_entry_fields(entry) for entry in matching]})
    elif as_csv:
        print_csv(_COLUMNS, ([*_entry_fields(entry).values()] for entry in matching))
    else:
        _print_table(matching, show_all=everything)
        _print_summary(entries, idle or _DEFAULT_IDLE_THRESHOLD)


def _print_table(entries: list[KeyListEntry], *, show_all: bool) -> None:
    """Print a row for each key. On a terminal, a long list is shortened unless `show_all`."""
    shown_entries = entries if show_all or not is_terminal() else entries[:_MAX_ROWS_ON_TERMINAL]
    has_several_workspaces = len({entry.workspace for entry in entries}) > 1
    has_owners = any(entry.owner is not None for entry in entries)
    header = ["KEY", "NAME", "LAST USE", "THIS MONTH", "LIMIT", "CAN STILL SPEND"]
    header += ["WORKSPACE"] * has_several_workspaces + ["OWNER"] * has_owners
    lines = []
    for entry in shown_entries:
        key = entry.key
        remaining = (
            "no limit" if entry.remaining_budget is None else format_money(entry.remaining_budget)
        )
        line = [
            short_hash(key.hash),
            key.name,
            format_time_ago(key.last_used_at, entry.listed_at)
            if key.last_used_at is not None
            else "never",
            format_money(key.credits.monthly),
            "none" if key.limit is None else format_limit(key.limit, key.limit_reset),
            remaining if entry.state == "works" else entry.state,
        ]
        lines.append(
            line
            + [entry.workspace] * has_several_workspaces
            + [_format_owner(entry.owner)] * has_owners
        )
    # A target says more about a key than the long name that rotator generated for it.
    detail_columns = ("WORKSPACE", "NAME") if has_owners else ("WORKSPACE",)
    if lines:
        print_table(header, lines, right_aligned=(3, 4, 5), detail_columns=detail_columns)
    if len(shown_entries) < len(entries):
        echo(f"... and {len(entries) - len(shown_entries)} more, see --all")
    echo()


def _format_owner(owner: KeyOwner | None) -> str:
    """Return the OWNER cell: the key's target with a note on its role, or "unknown"."""
    if owner is None or owner.target is None:
        return "unknown"
    notes = {
        KeyRole.OLD: " (old key)",
        KeyRole.LEFT_BEHIND: " (left behind)",
        KeyRole.OF_ANOTHER: " (another installation)",
    }
    return owner.target + notes.get(owner.role, "")


def _print_summary(entries: list[KeyListEntry], idle: timedelta) -> None:
    """Print the account's totals: the number of keys, their spending, and how many are unused.

    A working key counts as unused if it has not been used for `idle`.
    """
    working = [entry for entry in entries if entry.state == "works"]
    workspace_count = len({entry.workspace for entry in entries})
    in_workspaces = f" in {workspace_count} workspaces" if workspace_count > 1 else ""
    echo(
        f"The account has {pluralize(len(entries), 'key')}{in_workspaces}; {len(working)} can be used."
    )
    spent = sum(entry.key.credits.monthly or 0.0 for entry in entries)
    remaining = sum(entry.remaining_budget or 0.0 for entry in working)
    unlimited = sum(entry.remaining_budget is None for entry in working)
    unlimited_note = (
        f"; {unlimited} more {'has' if unlimited == 1 else 'have'} no limit" if unlimited else ""
    )
    echo(
        f"They spent {format_money(spent)} this month, and could still spend {format_money(remaining)}{unlimited_note}."
    )
    unused = sum(entry.is_idle(idle) for entry in working)
    idle_period = format_age(idle.total_seconds())
    if unused:
        echo(
            f"Unused for {idle_period}: {unused} of the working keys; see `rotator keys --idle {idle_period}`."
        )
    else:
        echo(f"No working key has been unused for {idle_period}.")


_COLUMNS = (
    "hash", "name", "workspace", "state", "created_at", "last_used_at", "expires_at",
    "spent_today", "spent_this_week", "spent_this_month", "byok_this_month",
    "limit", "limit_reset", "can_spend", "target", "role",
)  # fmt: skip


def _entry_fields(entry: KeyListEntry) -> dict[str, Any]:
    """Return a key's fields for ``--json`` and ``--csv``.

    Fields of keys:
        state: `works`, `disabled` or `expired`
        spent_today, spent_this_week, spent_this_month: spending from OpenRouter credits.
            `byok_this_month` is the spending through your own provider keys
        can_spend: what remains of the limit until it resets, or null without a limit
        role: how rotator uses the key, if there is a configuration: {KeyRole}
    """
    key, owner = entry.key, entry.owner
    values = (
        key.hash, key.name, entry.workspace, entry.state,
        format_timestamp(key.created_at), format_timestamp(key.last_used_at), format_timestamp(key.expires_at),
        key.credits.daily, key.credits.weekly, key.credits.monthly, key.byok.monthly,
        key.limit, key.limit_reset, entry.remaining_budget,
        owner.target if owner is not None else None,
        str(owner.role) if owner is not None else None,
    )  # fmt: skip
    return dict(zip(_COLUMNS, values, strict=True))


@keys.command(short_help="Revoke a key that no target uses.")
@click.argument("key", metavar="HASH")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_session
def disable(session: CliSession, *, key: str, yes: bool) -> None:
    """Revoke a key that no target uses. Undo this with `rotator keys enable`.

    HASH is the key's hash or the start of it, as shown by `rotator keys`. The key is disabled, not
    deleted. The command needs a configuration, because it records the change in the audit trail.

    It does not accept a target's keys. To replace a target's current key, use `rotator rotate`. To
    disable a target's old key, use `rotator retire`.

    \b
    Examples:
      rotator keys disable 3f9a21c07b44
      rotator keys disable 3f9a21c07b44 --yes
    """
    _change_state(session, KeyStateRequest(key, disabled=True), yes=yes)


@keys.command(short_help="Enable a disabled key again.")
@click.argument("key", metavar="HASH")
@pass_session
def enable(session: CliSession, *, key: str) -> None:
    """Enable a key again after `rotator keys disable`.

    HASH is the key's hash or the start of it, as shown by `rotator keys`.

    \b
    Examples:
      rotator keys enable 3f9a21c07b44
    """
    _change_state(session, KeyStateRequest(key, disabled=False))


def _change_state(session: CliSession, request: KeyStateRequest, *, yes: bool = False) -> None:
    """Disable or enable a key, and print the result. On a terminal, ask before disabling."""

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
    """Return a key's short hash, followed by its name in parentheses."""
    return f"{short_hash(key.hash)} ({key.name})"
