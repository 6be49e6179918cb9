"""``rotator store``: move the embedded store to another directory or to Vault."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.session import is_confirmed, pass_session, terminal_caller
from rotator.cli.output import echo, warn
from rotator.config import Config, load
from rotator.core.formatting import format_names, pluralize
from rotator.services.errors import CancelledError
from rotator.services.store_move.directory import move_to_directory
from rotator.services.store_move.workflow import MovePlan, MoveResult

_dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would be moved.")
_yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.group()
def store() -> None:
    """Move the embedded store to another directory or to Vault.

    \b
    Examples:
      rotator store move /var/lib/rotator
      rotator store move-to-vault vault.toml
    """


@store.command()
@click.argument("directory", metavar="DIR")
@_dry_run_option
@_yes_option
@pass_session
def move(session: CliSession, directory: str, *, dry_run: bool, yes: bool) -> int:
    """Move the embedded store to another directory. Keys stay the same.

    Stop the daemon first. Afterwards, set `store.path` to DIR, and point your applications at the
    files in DIR: the old files stay, but get no new keys. If the command is interrupted, run it
    again. If root runs it, the new files belong to the owner of DIR.

    \b
    Examples:
      rotator store move /var/lib/rotator --dry-run
      rotator store move /var/lib/rotator
    """
    config = session.load_config()
    return _run_move(
        config,
        partial(move_to_directory, config, Path(directory), terminal_caller()),
        lambda destination: f'In {config.source}, set path = "{destination}" under [store].',
        dry_run=dry_run,
        yes=yes,
    )


@store.command("move-to-vault")
@click.argument("vault_config", metavar="NEW_CONFIG")
@_dry_run_option
@_yes_option
@pass_session
def move_to_vault(session: CliSession, vault_config: str, *, dry_run: bool, yes: bool) -> int:
    """Move the embedded store to Vault. Keys stay the same.

    NEW_CONFIG is a copy of the configuration with [vault] in place of [store]. Served keys, old
    keys with their grace periods, customers, spending and holds are kept.

    Stop the daemon first. Afterwards, use NEW_CONFIG, and make your applications read Vault: the old
    files stay, but get no new keys. If the command is interrupted, run it again.

    \b
    Examples:
      rotator store move-to-vault vault.toml --dry-run
      rotator store move-to-vault vault.toml
    """
    # Imported here, because `store move` does not need Vault's client.
    from rotator.services.store_move import vault

    config = session.load_config()
    return _run_move(
        config,
        partial(vault.move_to_vault, config, load(Path(vault_config)), terminal_caller()),
        lambda _: f"Replace {config.source} with {vault_config}.",
        dry_run=dry_run,
        yes=yes,
    )


def _run_move(
    config: Config,
    service: Callable[[Callable[[MovePlan], bool]], MoveResult],
    describe_switch: Callable[[str], str],
    *,
    dry_run: bool,
    yes: bool,
) -> int:
    """Run a move. `describe_switch` says how to configure rotator for the destination.

    Prints the plan, asks for confirmation, prints the next steps, and returns the exit code.
    `service` performs the move, and takes the confirmation callback. A dry run declines the plan
    and succeeds.
    """

    def confirm(plan: MovePlan) -> bool:
        _print_plan(plan)
        return not dry_run and is_confirmed("Move the store?", yes=yes)

    try:
        result = service(confirm)
    except CancelledError:
        if dry_run:
            return exit_codes.DONE
        warn("nothing was moved (without a terminal, add --yes)")
        return exit_codes.FAILURE
    for warning in result.warnings:
        warn(warning)
    if result.plan is None:
        echo(f"The store was already moved to {result.destination}. Next:")
    else:
        echo(f"Moved the store to {result.destination}, and verified the copy. Next:")
    old = Path(config.backend.location)
    steps = (
        describe_switch(result.destination),
        (
            "Point every application at the new store. An application that still reads an old file "
            "loses its key after the next rotation. If you cannot switch it yet, add the old file's "
            "absolute path to the target's `imported_from`: rotator then keeps the old key while "
            "that file has it, provided that rotator can read the file. The shipped systemd unit "
            "cannot read a private file or a home directory."
        ),
        "Run `rotator check`, and start the daemon.",
        (
            f"Delete {old}/rotator.db* and the old files of the secrets, because they contain keys. "
            "Keep moved.json, which stops rotator from using that directory."
        ),
    )
    for number, step in enumerate(steps, 1):
        echo(f"{number}. {step}", indent=3)
    return exit_codes.DONE


def _print_plan(plan: MovePlan) -> None:
    """Print what the move copies, which files stay behind, and the plan's warnings."""
    verb = "finishes the interrupted move of" if plan.is_resumed else "moves"
    echo(f"This {verb} the store in {plan.source} to {plan.destination}:")
    echo(
        f"- {pluralize(plan.secrets, 'secret')}, and the state of "
        f"{pluralize(plan.targets, 'target')} with {pluralize(plan.old_keys, 'old key')}"
    )
    echo("- No key is rotated. The configuration and the audit trail stay where they are.")
    echo("- rotator will refuse to use the old store.")
    if plan.files:
        echo(
            "- These files keep their keys, but get no new ones, so an application that still "
            "reads them loses its key after the next rotation: "
            + format_names([str(file) for file in plan.files]),
            indent=2,
        )
    for warning in plan.warnings:
        warn(warning)
