"""``rotator adopt``: start to manage existing keys."""

from datetime import timedelta

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.options import json_option, timeout_option
from rotator.cli.common.outcome_output import print_single_outcome
from rotator.cli.common.session import (
    complete_target,
    interruptible_caller,
    pass_session,
    resolve_name,
    terminal_caller,
)
from rotator.cli.output import echo, print_json, warn
from rotator.config import Config
from rotator.core.formatting import short_hash
from rotator.core.model.outcome import ResultCode
from rotator.services.rotation.key_operations import adopt_instance_keys, adopt_target


@click.command()
@click.argument("name", required=False, shell_complete=complete_target)
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="After the store was restored, moved or lost, take over all keys that were created under the configured `instance` name.",
)
@timeout_option
@json_option
@pass_session
def adopt(
    session: CliSession,
    *,
    name: str | None,
    everything: bool,
    timeout: timedelta | None,
    as_json: bool,
) -> int:
    """Start managing the existing key of the target NAME, without replacing it.

    rotator automatically adopts any key of your OpenRouter account that it finds in a target's
    secret. Use this command to adopt the key immediately. If the key is already overdue for
    rotation, this command also restarts its schedule. A key that is older than `max_age` is then
    kept too, but its target is `overdue`.

    Use --all after you restore Vault or the embedded store's directory from a backup, because the
    backup does not know about keys that were created later. rotator then tracks those later keys as
    old keys, and disables and deletes them as after any rotation. If the store is a copy and the
    original is still in use, do not use --all: set `vault.copy_of` or `store.copy_of` instead.

    \b
    Examples:
      rotator adopt billing-api
      rotator adopt --all   # after the store was restored or moved

    \b
    Exit codes:
      0  rotator manages the key
      1  the adoption failed
      3  the secret's value is not a key of this account
    """
    if (name is None) is not everything:
        both = "name a target or use --all, not both"
        raise click.UsageError(both if everything else "name a target, or use --all")
    config = session.load_config()
    if name is None:
        return _adopt_all(config, as_json=as_json)
    name = resolve_name(config, name)
    with interruptible_caller() as caller:
        results = adopt_target(config, name, timeout, caller)
    (outcome,) = results.outcomes
    is_new = outcome.verdict is ResultCode.ADOPTED
    status = "is managed by rotator now" if is_new else "was created by rotator"
    line = f"{name}: {short_hash(outcome.new)} {status} (version {outcome.version})"
    json_fields = {"key": outcome.new, "secret_version": outcome.version} if as_json else None
    return print_single_outcome(results, line, json_fields=json_fields)


def _adopt_all(config: Config, *, as_json: bool) -> int:
    """Make this installation own all keys of the instance, print the result, and return 0."""
    warnings: list[str] = []
    installation_id = adopt_instance_keys(config, terminal_caller(), warnings.append)
    for warning in warnings:
        warn(warning)
    if as_json:
        print_json({"instance": config.instance, "installation": installation_id})
    elif not warnings:
        echo(f'all keys of the instance "{config.instance}" belong to this installation')
        echo("`rotator run` adopts the keys that no ledger records, within a minute")
    return exit_codes.DONE
