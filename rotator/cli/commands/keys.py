"""``keys``: every key of the account, what it spent, and what it could still spend."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import click

from rotator.adapters.clock import SystemClock
from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.options import csv_option, duration, json_option
from rotator.cli.common.runner import warn_of_propagation
from rotator.cli.common.session import ask, pass_session, services_for
from rotator.cli.common.standalone import (
    base_url_option,
    has_configuration,
    key_file_option,
    only_openrouter,
)
from rotator.cli.output import (
    counted,
    csv_rows,
    document,
    is_terminal,
    say,
    short,
    table,
    warn,
)
from rotator.core.formatting import in_past, limited, moment, money, span
from rotator.core.keys.model import IssuedKey
from rotator.core.keys.owner import Owner, Owners, Role
from rotator.engine.actions.direct import set_key_disabled
from rotator.engine.observation.key_owners import find_owners
from rotator.errors import ServiceError
from rotator.ports import KeyIssuer
from rotator.services.account_keys import list_account_keys
from rotator.services.connection import operator
from rotator.wiring import Services

_IDLE = timedelta(days=90)
_MOST = 40


@dataclass(frozen=True, slots=True)
class Row:
    """One key of the account.

    Attributes:
        key: what OpenRouter says of it.
        workspace: the name of its workspace.
        owner: whose key it is, or None if there is no configuration to tell.
        now: when it was listed.
    """

    key: IssuedKey
    workspace: str
    owner: Owner | None
    now: datetime

    @property
    def state(self) -> str:
        """Return ``disabled``, ``expired`` or ``works``."""
        expired = self.key.expires_at is not None and self.key.expires_at <= self.now
        return "disabled" if self.key.disabled else "expired" if expired else "works"

    @property
    def can_spend(self) -> float | None:
        """Return what it could still spend until its limit starts afresh; None means no limit."""
        if self.state != "works":
            return 0.0
        return None if self.key.limit is None else max(0.0, self.key.limit_remaining or 0.0)

    def is_idle(self, idle: timedelta) -> bool:
        """Tell whether it is known that nobody used it for so long."""
        last = self.key.last_used_at or self.key.created_at
        return last is not None and self.now - last >= idle and not self.key.credits.monthly


@click.group(invoke_without_command=True)
@click.option(
    "--idle",
    type=duration,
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
    session: Session,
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
    if key_file is None and has_configuration(session):
        found = _with_configuration(session)
    else:
        with only_openrouter(session, base_url, key_file) as issuer:
            found = _listed(issuer, None)
    shown = [
        row
        for row in found
        if (idle is None or row.is_idle(idle))
        and (not unlimited or (row.state == "works" and row.key.limit is None))
    ]
    if as_json:
        document({"keys": [_document(row) for row in shown]})
    elif as_csv:
        csv_rows(_COLUMNS, ([*_document(row).values()] for row in shown))
    else:
        _print(shown, everything=everything)
        _summary(found, idle or _IDLE)


def _with_configuration(session: Session) -> list[Row]:
    config = session.config(forgiving=True)
    with services_for(config, "keys") as services:
        try:
            owners = find_owners(*services.with_members(services.context()))
        except ServiceError as error:
            warn(f"cannot tell whose keys they are: {error}")
            return _listed(services.issuer, None)
        if owners.unread:
            names = ", ".join(owners.unread[:3])
            why = f"`rotator status {owners.unread[0]}` says why"
            warn(
                f"{counted(len(owners.unread), 'target')} could not be read, such as {names}: {why}"
            )
        return _listed(services.issuer, owners)


def _listed(issuer: KeyIssuer, owners: Owners | None) -> list[Row]:
    """List the keys of every workspace; those that spent most this month come first."""
    now = SystemClock().now()
    found = [
        Row(key, workspace, owners.of(key) if owners is not None else None, now)
        for key, workspace in list_account_keys(issuer, warn)
    ]
    return sorted(found, key=lambda row: (-(row.key.credits.monthly or 0), row.key.name))


def _print(rows: list[Row], *, everything: bool) -> None:
    shown = rows if everything or not is_terminal() else rows[:_MOST]
    several = len({row.workspace for row in rows}) > 1
    owned = any(row.owner is not None for row in rows)
    head = ["KEY", "NAME", "LAST USE", "THIS MONTH", "LIMIT", "CAN STILL SPEND"]
    head += ["WORKSPACE"] * several + ["WHOSE"] * owned
    lines = []
    for row in shown:
        key = row.key
        left = "no limit" if row.can_spend is None else money(row.can_spend)
        line = [
            short(key.hash),
            key.name,
            in_past(key.last_used_at, row.now) if key.last_used_at is not None else "never",
            money(key.credits.monthly),
            "none" if key.limit is None else limited(key.limit, key.limit_reset),
            left if row.state == "works" else row.state,
        ]
        lines.append(line + [row.workspace] * several + [_whose(row.owner)] * owned)
    if lines:
        table(head, lines, numbers=(3, 4, 5))
    if len(shown) < len(rows):
        say(f"... and {len(rows) - len(shown)} more, see --all")
    say()


def _whose(owner: Owner | None) -> str:
    if owner is None or owner.target is None:
        return "unknown"
    notes = {
        Role.OLD: " (old key)",
        Role.LEFT_BEHIND: " (left behind)",
        Role.OF_ANOTHER: " (another installation)",
    }
    return owner.target + notes.get(owner.role, "")


def _summary(rows: list[Row], idle: timedelta) -> None:
    """Say in three sentences what the account has, what it spends, and what nobody uses."""
    working = [row for row in rows if row.state == "works"]
    spaces = len({row.workspace for row in rows})
    where = f" in {spaces} workspaces" if spaces > 1 else ""
    say(f"The account has {counted(len(rows), 'key')}{where}; {len(working)} can be used.")
    spent = sum(row.key.credits.monthly or 0.0 for row in rows)
    left = sum(row.can_spend or 0.0 for row in working)
    unlimited = sum(row.can_spend is None for row in working)
    endless = (
        f"; {unlimited} more {'has' if unlimited == 1 else 'have'} no limit" if unlimited else ""
    )
    say(f"They spent {money(spent)} this month, and could still spend {money(left)}{endless}.")
    unused = sum(row.is_idle(idle) for row in working)
    days = span(idle.total_seconds())
    if unused:
        say(f"Unused for {days}: {unused} of the working keys; see `rotator keys --idle {days}`.")
    else:
        say(f"No working key has been unused for {days}.")


_COLUMNS = (
    "hash", "name", "workspace", "state", "created_at", "last_used_at", "expires_at",
    "spent_today", "spent_this_week", "spent_this_month", "byok_this_month",
    "limit", "limit_reset", "can_spend", "target", "role",
)  # fmt: skip


def _document(row: Row) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of keys:
        state: `works`, `disabled` or `expired`
        spent_today, spent_this_week, spent_this_month: OpenRouter's credits. `byok_this_month` is
            what was spent with your own provider keys
        can_spend: what is left of the limit until it resets; null without a limit
        role: whose it is, if there is a configuration: {Role}
    """
    key, owner = row.key, row.owner
    values = (
        key.hash, key.name, row.workspace, row.state,
        moment(key.created_at), moment(key.last_used_at), moment(key.expires_at),
        key.credits.daily, key.credits.weekly, key.credits.monthly, key.byok.monthly,
        key.limit, key.limit_reset, row.can_spend,
        owner.target if owner is not None else None,
        str(owner.role) if owner is not None else None,
    )  # fmt: skip
    return dict(zip(_COLUMNS, values, strict=True))


@keys.command(short_help="Disable a key that is not needed any more.")
@click.argument("key", metavar="HASH")
@click.option("--yes", is_flag=True, help="Do not ask.")
@pass_session
def disable(session: Session, *, key: str, yes: bool) -> None:
    """Disable a key of the account. `rotator keys enable HASH` enables it again.

    HASH is a key's hash from `rotator keys`, or how it begins. A key that a target serves or still
    remembers is refused. This needs the configuration, since the audit trail records it.

    \b
    Examples:
      rotator keys disable 3f9a21c07b44
      rotator keys disable 3f9a21c07b44 --yes
    """
    _switch(session, key, off=True, yes=yes)


@keys.command(short_help="Switch a disabled key on again.")
@click.argument("key", metavar="HASH")
@pass_session
def enable(session: Session, *, key: str) -> None:
    """Enable a key that `rotator keys disable` disabled.

    \b
    Examples:
      rotator keys enable 3f9a21c07b44
    """
    _switch(session, key, off=False)


def _switch(session: Session, prefix: str, *, off: bool, yes: bool = False) -> None:
    word = "disable" if off else "enable"
    config = session.config()
    with services_for(config, f"keys {word}") as services:
        row = _chosen(_listed(services.issuer, None), prefix)
        name = f"{short(row.key.hash)} ({row.key.name})"
        if row.key.disabled is off:
            say(f"{name} is already {word}d")
            return
        if off:
            used = in_past(row.key.last_used_at, row.now) if row.key.last_used_at else "never"
            ask(f"Last use of {name}: {used}. Disable it?", yes=yes)
        _refuse_if_known(services, row.key, off=off)
        context = services.context()
        services.audit_start(context)
        set_key_disabled(context, row.key, disabled=off, by=operator())
    back = f" (`rotator keys enable {short(row.key.hash)}` enables it again)" if off else ""
    say(f"{name} is {word}d{back}")
    warn_of_propagation(context)


def _chosen(rows: Iterable[Row], prefix: str) -> Row:
    found = [row for row in rows if row.key.hash.startswith(prefix.lower())]
    if len(found) == 1:
        return found[0]
    told = "no key of the account has" if not found else f"{len(found)} keys have"
    raise click.UsageError(f"{told} a hash that begins with {prefix!r}; see `rotator keys --all`")


def _refuse_if_known(services: Services, key: IssuedKey, *, off: bool) -> None:
    """End the command if a target serves the key or remembers it, or if that is not known."""
    owners = find_owners(*services.with_members(services.context()))
    owner, name = owners.of(key), short(key.hash)
    told = ""
    if owner.role is Role.SERVED:
        how = f"`rotator rotate {owner.target}` replaces it. To stop the target: docs/runbook.md#a-key-has-leaked"
        how = how if off else f"`rotator status {owner.target}` says why it is off"
        told = f"{owner.target} serves it: {how}"
    elif owner.role is Role.OLD:
        how = f"retire {owner.target} {name}" if off else f"rollback {owner.target} {name}"
        told = f"it is an old key of {owner.target}: use `rotator {how}`"
    elif owner.role is Role.OF_ANOTHER:
        told = (
            f"another installation of rotator made it, for {owner.target}: use that one, or "
            "OpenRouter's console if it is gone"
        )
    elif owners.unread:
        told = f"{', '.join(owners.unread[:3])} could not be read, and may use it"
    if told:
        warn(f"{name} is left as it is: {told}")
        click.get_current_context().exit(exit_codes.FAILURE)
