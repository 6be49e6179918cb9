"""``rotator keys``: list all keys of the account, and disable, enable or limit an unmanaged key."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, timedelta
from math import inf
from pathlib import Path
from typing import Any, Literal

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.amounts import (
    Amount,
    Period,
    format_amount,
    parse_new_limit,
    print_undo,
    reset_option,
)
from rotator.cli.common.compliance_output import (
    UNLISTED_KEYS_NOTE,
    compliance_to_json,
    print_compliance,
    print_compliance_csv,
)
from rotator.cli.common.key_rule_output import (
    print_key_problems,
    print_rule_preview,
    print_steps,
)
from rotator.cli.common.network_options import network_options
from rotator.cli.common.options import (
    csv_option,
    format_command,
    json_option,
    parse_duration_option,
)
from rotator.cli.common.preview import require_confirmation
from rotator.cli.common.session import InterruptFlag, is_confirmed, pass_session, terminal_caller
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
    print_terminal_hint,
    warn,
)
from rotator.cli.unknown_commands import AdvisingGroup
from rotator.config import Config
from rotator.core.formatting import (
    format_age,
    format_exact_money,
    format_limit,
    format_money,
    format_time_ago,
    format_timestamp,
    format_until_reset,
    pluralize,
    short_hash,
)
from rotator.core.keys.model import (
    MAX_LIMIT_USD,
    IssuedKey,
    KeyLimit,
    get_limit_period_end,
    label_key,
)
from rotator.core.keys.owner import describe_owner
from rotator.core.scheduling.durations import format_duration, parse_duration
from rotator.core.spending.cutoff import describe_key_cutoff
from rotator.core.spending.key_rule import KeyRule, is_at_limit
from rotator.core.spending.limits import count_against_limit
from rotator.errors import RotatorError
from rotator.services.account.compliance import MAX_PERIOD, ComplianceCheck, check_compliance
from rotator.services.account.key_rule import RulePreview, RuleRequest, change_rule
from rotator.services.account.keys import (
    KeyLimitRequest,
    KeyListEntry,
    KeyStateRequest,
    change_key_limit,
    change_key_state,
    list_keys,
)
from rotator.services.common.clock import current_time
from rotator.services.common.operation_runner import format_propagation_warning
from rotator.services.common.standalone import NetworkOptions

_DEFAULT_IDLE_THRESHOLD = timedelta(days=90)
_MAX_ROWS_ON_TERMINAL = 40


def _parse_day(value: str) -> date:
    with suppress(ValueError):
        # `fromisoformat` also accepts a week, which would stand for its Monday.
        if str(day := date.fromisoformat(value)) == value:
            return day
    raise click.BadParameter("must be a valid date in the form YYYY-MM-DD, such as 2026-03-31")


def _parse_since(value: str) -> date | timedelta:
    with suppress(click.BadParameter):
        return _parse_day(value)
    with suppress(ValueError):
        # Otherwise "12m", meant as twelve months, would pass after twelve minutes of records.
        if timedelta(days=1) <= (period := parse_duration(value)) <= MAX_PERIOD:
            return period
    raise click.BadParameter(
        f"must be a date such as 2026-01-31, or a length from 1d to {MAX_PERIOD.days}d, "
        "such as 365d for a year (m means minutes)"
    )


@click.group(cls=AdvisingGroup, invoke_without_command=True)
@click.option(
    "--idle",
    type=parse_duration_option,
    metavar="DURATION",
    help="Show only keys that have been unused for this long, such as 90d.",
)
@click.option(
    "--older-than",
    type=parse_duration_option,
    metavar="DURATION",
    help="Show only working keys that are older than this, such as 90d. Exit with 3 if there is one.",
)
@click.option(
    "--since",
    type=_parse_since,
    metavar="DATE|DURATION",
    help="With --older-than, check rotator's daily records of a past period. Give its first UTC "
    "day, such as 2026-01-01, or its length, such as 365d.",
)
@click.option(
    "--until",
    type=_parse_day,
    metavar="DATE",
    help="The last UTC day of that period. By default, the period ends now.",
)
@click.option("--daily", is_flag=True, help="List that period's records instead of its breaches.")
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
    older_than: timedelta | None,
    since: date | timedelta | None,
    until: date | None,
    daily: bool,
    unlimited: bool,
    key_file: Path | None,
    base_url: str,
    network: NetworkOptions,
    everything: bool,
    as_csv: bool,
    as_json: bool,
) -> int:
    """List all keys of the OpenRouter account, with age, last use, spending and limit.

    The list includes keys that rotator does not manage. Listing changes nothing.

    No configuration is needed if you provide an OpenRouter management key in
    OPENROUTER_MANAGEMENT_KEY or with --key-file. With a configuration, the command uses the
    configured management key, and also shows which target owns each key.

    \b
    Examples:
      rotator keys
      rotator keys --idle 90d   # find unused keys
      rotator keys --older-than 90d   # evidence for a 90-day rule
      rotator keys --unlimited --csv > keys.csv
      rotator keys disable 3f9a21c07b44

    \b
    Exit codes with --older-than:
      0  no working key is older; with --since, none was in the whole period
      1  the workspaces or their keys could not be listed
      3  a working key is older or of unknown age, or the listing was rejected;
         with --since, also if a key was older or the records leave days open
    """
    if ctx.invoked_subcommand is not None:
        return exit_codes.DONE
    if as_csv and as_json:
        raise click.UsageError("use --csv or --json, not both")
    if since is None and (until is not None or daily):
        raise click.UsageError("use --until and --daily with --older-than and --since")
    may_skip = older_than is None  # a skipped workspace would make the exit code false evidence
    is_configured = key_file is None and should_use_configuration(session)
    if since is not None:
        if older_than is None or idle is not None or unlimited:
            raise click.UsageError(
                "use --since with --older-than, and without --idle or --unlimited"
            )
        if not is_configured:
            raise click.UsageError(
                "--since reads the records in rotator's store, so it needs a configuration and no "
                "--key-file. To start recording, run `rotator init --monitor` and `rotator run`"
            )
        config = network.override(session.load_config(lenient=True))
        check = check_compliance(
            config, terminal_caller(), max_age=older_than, since=since, until=until
        )
        return _report_period(check, daily=daily, as_csv=as_csv, as_json=as_json)
    if is_configured:
        config = network.override(session.load_config(lenient=True))
        entries = list_keys(config, terminal_caller(), may_skip=may_skip)
    else:
        access = read_standalone_access(session, base_url, key_file, network)
        with exit_on_service_error():
            entries = list_keys(access, terminal_caller(), may_skip=may_skip)
    matching = [
        entry
        for entry in entries
        if (idle is None or entry.is_idle(idle))
        and (older_than is None or entry.works_beyond(older_than))
        and (not unlimited or (entry.state == "works" and entry.key.limit is None))
    ]
    if as_json:
        print_json({"keys": [_entry_to_json(entry) for entry in matching], "compliance": None})
    elif as_csv:
        print_csv(_COLUMNS, ([*_entry_fields(entry).values()] for entry in matching))
    else:
        _print_table(matching, show_all=everything)
        stopped = [
            f"The key {label_key(entry.key)} {entry.disabled_reason}"
            for entry in matching
            if entry.disabled_reason
        ]
        print_key_problems(stopped, show_all=everything)
        _print_summary(entries, idle, older_than)
    if older_than is None:
        return exit_codes.DONE
    print_note = print_terminal_hint if as_json or as_csv else echo
    print_note(UNLISTED_KEYS_NOTE)
    return exit_codes.ATTENTION if matching else exit_codes.DONE


def _report_period(check: ComplianceCheck, *, daily: bool, as_csv: bool, as_json: bool) -> int:
    """Print the report of a period, and return the exit code."""
    report = check.report
    if as_json:
        older = [
            _entry_to_json(entry) for entry in check.entries if entry.works_beyond(report.max_age)
        ]
        print_json({"keys": older, "compliance": compliance_to_json(check, daily=daily)})
    elif as_csv:
        print_compliance_csv(check, daily=daily)
    else:
        print_compliance(check, daily=daily)
    return exit_codes.DONE if report.is_compliant else exit_codes.ATTENTION


def _print_table(entries: list[KeyListEntry], *, show_all: bool) -> None:
    """Print a row for each key. On a terminal, a long list is shortened unless `show_all`."""
    if not entries:
        return
    shown_entries = entries if show_all or not is_terminal() else entries[:_MAX_ROWS_ON_TERMINAL]
    has_several_workspaces = len({entry.workspace for entry in entries}) > 1
    has_owners = any(entry.owner is not None for entry in entries)
    header = ["KEY", "NAME", "AGE", "LAST USE", "THIS MONTH", "LIMIT", "CAN STILL SPEND"]
    if has_several_workspaces:
        header.append("WORKSPACE")
    if has_owners:
        header.append("OWNER")
    lines = []
    for entry in shown_entries:
        key = entry.key
        remaining = (
            "no limit" if entry.remaining_budget is None else format_money(entry.remaining_budget)
        )
        line = [
            short_hash(key.hash),
            key.name,
            format_age(entry.age.total_seconds()) if entry.age is not None else "?",
            format_time_ago(key.last_used_at, entry.listed_at)
            if key.last_used_at is not None
            else "never",
            format_money(key.credits.monthly),
            "none" if key.limit is None else format_limit(key.limit, key.limit_reset),
            remaining if entry.state == "works" else entry.state,
        ]
        if has_several_workspaces:
            line.append(entry.workspace)
        if has_owners:
            line.append(describe_owner(entry.owner))
        lines.append(line)
    # A target says more about a key than the long name that rotator generated for it.
    detail_columns = ("WORKSPACE", "NAME") if has_owners else ("WORKSPACE",)
    print_table(
        header,
        lines,
        right_aligned=(4, 5, 6),
        detail_columns=detail_columns,
        shortened_columns=("WORKSPACE", "NAME", "OWNER"),
    )
    if len(shown_entries) < len(entries):
        echo(f"... and {len(entries) - len(shown_entries)} more, see --all")
    echo()


def _print_summary(
    entries: list[KeyListEntry], idle: timedelta | None, older_than: timedelta | None
) -> None:
    """Print the account's totals: the number of keys, their spending, and how many are unused.

    With `older_than`, the number of older keys replaces the totals that were not asked for, because
    "unused for 90d" is easily mistaken for "older than 90d".
    """
    working = [entry for entry in entries if entry.state == "works"]
    workspace_count = len({entry.workspace for entry in entries})
    in_workspaces = f" in {workspace_count} workspaces" if workspace_count > 1 else ""
    echo(
        f"The account has {pluralize(len(entries), 'key')}{in_workspaces}; {len(working)} can be used."
    )
    if older_than is None:
        echo(_describe_spending(entries, working))
    if older_than is None or idle is not None:
        echo(_describe_unused_keys(working, idle or _DEFAULT_IDLE_THRESHOLD))
    if older_than is not None:
        echo(_describe_older_keys(working, older_than))


def _describe_spending(entries: list[KeyListEntry], working: list[KeyListEntry]) -> str:
    """Return what all keys spent this month, and what the working keys could still spend."""
    spent = format_money(sum(entry.key.credits.monthly or 0.0 for entry in entries))
    unlimited = sum(entry.remaining_budget is None for entry in working)
    if working and unlimited == len(working):
        return f"They spent {spent} this month. No working key has a limit."
    remaining = format_money(sum(entry.remaining_budget or 0.0 for entry in working))
    unlimited_note = (
        f"; {unlimited} more {'has' if unlimited == 1 else 'have'} no limit" if unlimited else ""
    )
    return f"They spent {spent} this month, and could still spend {remaining}{unlimited_note}."


def _describe_unused_keys(working: list[KeyListEntry], idle: timedelta) -> str:
    """Return a sentence that says how many working keys have not been used for `idle`."""
    unused = sum(entry.is_idle(idle) for entry in working)
    period = format_age(idle.total_seconds())
    if not unused:
        return f"No working key has been unused for {period}."
    return f"Unused for {period}: {unused} of the working keys; see `rotator keys --idle {period}`."


def _describe_older_keys(working: list[KeyListEntry], max_age: timedelta) -> str:
    """Return a sentence that says how many working keys are older than `max_age`."""
    older = sum(entry.works_beyond(max_age) for entry in working)
    if not older:
        return f"No working key is older than {format_duration(max_age)}."
    return f"Older than {format_duration(max_age)}: {older} of the working keys."


_COLUMNS = (
    "hash", "name", "workspace", "state", "created_at", "last_used_at", "expires_at",
    "spent_today", "spent_this_week", "spent_this_month", "byok_this_month",
    "limit", "limit_reset", "can_spend", "target", "role",
)  # fmt: skip


def _entry_to_json(entry: KeyListEntry) -> dict[str, Any]:
    return {**_entry_fields(entry), "disabled_reason": entry.disabled_reason or None}


def _entry_fields(entry: KeyListEntry) -> dict[str, Any]:
    """Return a key's fields for ``--json`` and ``--csv``.

    Fields of keys:
        state: `works`, `disabled` or `expired`
        spent_today, spent_this_week, spent_this_month: spending from OpenRouter credits.
            `byok_this_month` is the spending through your own provider keys
        can_spend: what remains of the limit until it resets, or null without a limit
        role: how rotator uses the key, if there is a configuration: {KeyRole}
        disabled_reason: why the rule for unmanaged keys has disabled the key, and until when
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

    HASH is the key's hash or the start of it, as shown by `rotator keys`. A key that was disabled
    at its limit stays enabled until that limit resets.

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
    undo = f" (`{format_command('keys', 'enable', short_hash(result.key.hash))}` enables it again)"
    echo(f"{name} is {state}{undo if request.disabled else ''}")
    if not request.disabled and is_at_limit(result.key):
        echo("The key has reached its limit, so OpenRouter still rejects its paid requests.")
    if result.propagation_seconds:
        warn(format_propagation_warning(result.propagation_seconds))


def _parse_key_limit(value: str) -> Amount:
    if value.startswith("--"):
        raise click.UsageError(
            "the amount follows the key, as in `rotator keys limit KEY 50/month`"
        )
    amount = parse_new_limit(value)
    if MAX_LIMIT_USD < amount.dollars < inf:
        raise click.BadParameter(f"must be at most {MAX_LIMIT_USD} US dollars, or none")
    return amount


def _parse_limit_or_default(value: str) -> Amount | Literal["default"]:
    return "default" if value.strip().lower() == "default" else _parse_key_limit(value)


# Without `ignore_unknown_options`, click would call a negative amount an unknown option.
@keys.command(
    "limit",
    short_help="Cap the spending of keys that no target uses.",
    context_settings={"ignore_unknown_options": True},
)
@click.argument("key", metavar="[NAME|HASH]", required=False)
@click.argument("amount", type=_parse_limit_or_default, required=False)
@click.option(
    "--default",
    type=_parse_key_limit,
    metavar="AMOUNT",
    help="Give this limit to every such key that has none, including future keys. `none` ends the rule, and removes its limits.",
)
@click.option(
    "--over-limit",
    type=click.Choice(["refuse", "disable"]),
    help="With `disable`, any such key that reaches its limit is disabled until the reset.",
)
@click.option(
    "--except",
    "exceptions",
    multiple=True,
    metavar="NAME|HASH",
    help="Leave keys out of the rule, and remove their default limit. A name covers its present keys, even after a rename, and future keys of that name. A hash covers one key. Can be repeated.",
)
@click.option(
    "--remove-exception",
    "removed_exceptions",
    multiple=True,
    metavar="NAME|HASH",
    help="Take back an --except, so that the rule covers those keys again. Can be repeated.",
)
@reset_option("the key's current period, or else never")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_session
def set_limit(
    session: CliSession,
    *,
    key: str | None,
    amount: Amount | Literal["default"] | None,
    default: Amount | None,
    over_limit: str | None,
    exceptions: tuple[str, ...],
    removed_exceptions: tuple[str, ...],
    reset: Period | None,
    yes: bool,
) -> None:
    """Set the spending limit of a key that no target uses. OpenRouter enforces the limit.

    Pass a unique name or the start of a hash from `rotator keys`. If a value such as `db` is both,
    the hash takes precedence. AMOUNT is in US dollars, such as 50 or 50/month. `none` removes the
    limit, and `default` makes the key follow the default limit. What the key has already spent in
    the period counts. The command needs a configuration, because it records the change in the audit
    trail.

    Without a key, the options change the rule for all unmanaged keys. The command previews the
    rule, writes it into the configuration and applies it, as every later run does.

    It does not accept a target's keys. For those, use `rotator add --name NAME --limit AMOUNT`.

    \b
    Examples:
      rotator keys limit 3f9a21c07b44 50/month
      rotator keys limit 3f9a21c07b44 none
      rotator keys limit --default 50/month --over-limit disable
    """
    if isinstance(given := default or amount, Amount) and given.doubt:
        warn(given.doubt)
    if default is not None or over_limit is not None or exceptions or removed_exceptions:
        if key is not None:
            raise click.UsageError(
                f"unexpected {key!r}: --default, --over-limit and --except apply to all unmanaged keys"
            )
        if default is None and reset is not None:
            raise click.UsageError("--reset needs an amount, as in --default 50/month")
        default = default and default.with_reset(reset)
        dollars, reset = (default.dollars, default.reset) if default is not None else (None, None)
        rule_request = RuleRequest(dollars, reset, over_limit, exceptions, removed_exceptions)
        _change_rule(session, rule_request, is_in_doubt=bool(default and default.doubt), yes=yes)
        return
    if key is None or amount is None:
        raise click.UsageError(
            "pass a key and an amount, as in `rotator keys limit NAME 50/month`, or --default AMOUNT"
        )
    if isinstance(amount, Amount):
        amount = amount.with_reset(reset)
        request = KeyLimitRequest(
            key, None if amount.dollars == inf else amount.dollars, amount.reset
        )
        _change_limit(session.load_config(), request, is_in_doubt=bool(amount.doubt), yes=yes)
    elif reset is not None:
        raise click.UsageError("--reset needs an amount, but `default` has the rule's period")
    else:
        config = session.load_config()
        request = KeyLimitRequest.for_default(key, config.key_rule)
        _change_limit(config, request, is_in_doubt=False, yes=yes)


def _change_limit(
    config: Config, request: KeyLimitRequest, *, is_in_doubt: bool, yes: bool
) -> None:
    """Change one key's limit, and print the result. On a terminal, ask first."""

    def confirm(entry: KeyListEntry) -> bool:
        limit = request.resolve_limit(entry.key)
        sentences = (
            f"{_format_key(entry.key)} has spent {format_money(entry.key.credits.monthly)} this month.",
            *_describe_limit_effects(entry.key, limit),
            f"Change its limit {_format_limit_change(entry.key, limit)}?",
        )
        # A script has no terminal, and needs no --yes: the output names the previous limit.
        return not os.isatty(0) or is_confirmed(" ".join(sentences), yes=yes)

    before = change_key_limit(config, request, terminal_caller(), confirm)
    limit = request.resolve_limit(before)
    echo(f"{_format_key(before)}: changed the limit {_format_limit_change(before, limit)}")
    if request.is_default:
        echo("The key now follows the default limit.")
    for effect in _describe_limit_effects(before, limit):
        warn(effect)
    has_room = limit.amount is None or (count_against_limit(limit, before) or 0.0) < limit.amount
    if before.disabled and has_room and config.key_rule is not None:
        # `keys enable` would be unsafe advice, because it also enables a key that was revoked.
        echo(
            "The key is still disabled. If its limit was the only reason, the next run enables it. "
            "To do that now, run `rotator run --once`."
        )
    if is_in_doubt:
        previous = format_amount(before.limit, before.limit_reset)
        print_undo(format_command("keys", "limit", short_hash(before.hash), previous))


def _change_rule(
    session: CliSession, request: RuleRequest, *, is_in_doubt: bool, yes: bool
) -> None:
    """Preview, write and apply the rule for unmanaged keys, and print the result."""
    config = session.load_config()
    interrupt = InterruptFlag()

    def confirm(preview: RulePreview) -> None:
        print_rule_preview(preview, config.openrouter.writes_per_minute)
        require_confirmation(interrupt, yes=yes)

    result = change_rule(config, request, terminal_caller(interrupt), confirm)
    print_steps(result.steps, is_done=True)
    if result.pending or result.error:
        cause = result.error or f"{pluralize(result.pending, 'key')} could not be changed yet"
        raise RotatorError(
            f"the rule is saved in {config.source}, but not fully applied: {cause}. "
            "Later runs continue, or you can run this command again"
        )
    has_ended = result.rule == KeyRule()
    echo(f"{'Removed the rule from' if has_ended else 'Saved the rule in'} {config.source}.")
    if not result.has_run and not has_ended:
        echo("New keys are covered only while rotator runs. Run `rotator service install`.")
    elif result.has_run and config.vault is not None:
        echo("If rotator also runs with a copy of that file, update the copy.")
    if is_in_doubt:
        print_undo(format_command("keys", "limit", *_list_rule_options(result.previous)))


def _list_rule_options(rule: KeyRule) -> list[str]:
    """Return the options that restore a rule. `--default none` also drops its other settings."""
    options = ["--default", format_amount(rule.limit, rule.reset)]
    if rule.limit is not None or rule.disables:
        options += ["--over-limit", "disable" if rule.disables else "refuse"]
    if rule.limit is None and rule.disables:
        options += (f"--except={name}" for name in sorted(rule.exceptions | rule.exception_names))
    return options


def _format_limit_change(key: IssuedKey, limit: KeyLimit) -> str:
    """Return text such as ``from none to $50/month``."""
    old = "none" if key.limit is None else format_limit(key.limit, key.limit_reset)
    new = "none" if limit.amount is None else format_limit(limit.amount, limit.reset)
    return f"from {old} to {new}"


def _describe_limit_effects(key: IssuedKey, limit: KeyLimit) -> Iterator[str]:
    """Yield a sentence if a limit stops the key now or soon, or misses some of its spending."""
    if limit.amount is None:
        return
    spent = count_against_limit(limit, key) or 0.0
    if spent >= limit.amount:
        resets_at = get_limit_period_end(limit.reset, current_time()) if limit.amount else None
        yield (
            f"The key has already spent {format_money(spent)} of {format_exact_money(limit.amount)}, "
            f"so this limit rejects its requests {format_until_reset(resets_at)}."
        )
    if cutoff := describe_key_cutoff(key, limit, current_time()):
        yield f"The key {cutoff}, after which its requests are rejected."
    if key.byok.monthly and not limit.include_byok:
        yield "The limit does not count the key's BYOK spending; OpenRouter's console can change that."


def _format_key(key: IssuedKey) -> str:
    """Return a key's short hash, followed by its name in parentheses."""
    return f"{short_hash(key.hash)} ({key.name})"
