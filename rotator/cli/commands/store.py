"""``rotator store``: back up, restore or move the embedded store."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.restore_output import print_restore_plan, print_restore_result
from rotator.cli.common.session import (
    interruptible_caller,
    is_confirmed,
    pass_session,
    terminal_caller,
)
from rotator.cli.output import (
    echo,
    escape_controls,
    is_terminal,
    print_failure,
    reserve_stdout_for_audit,
    warn,
)
from rotator.cli.unknown_commands import AdvisingGroup
from rotator.config import Config, load
from rotator.core.formatting import format_names, pluralize
from rotator.services.common.errors import CancelledError
from rotator.services.store_backup.backup import (
    back_up_to_file,
    back_up_to_stream,
    require_embedded_store,
)
from rotator.services.store_backup.restore import RestorePlan, restore_store
from rotator.services.store_move.directory import move_to_directory
from rotator.services.store_move.workflow import MovePlan, MoveResult
lazy from rotator.services.store_move import vault

_dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would be moved.")
_yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.group(cls=AdvisingGroup)
def store() -> None:
    """Back up, restore or move the embedded store.

    \b
    Examples:
      rotator store backup rotator-backup.db
      rotator store move /var/lib/rotator
      rotator store move-to-vault vault.toml
    """


@store.command()
@click.argument("file", type=click.Path(readable=False, allow_dash=True))
@click.option("--force", is_flag=True, help="Overwrite FILE without asking.")
@pass_session
def backup(session: CliSession, file: str, *, force: bool) -> int:
    """Write a verified backup of the embedded store to a private file.

    This is safe while rotator runs. The backup contains working keys, so encrypt it or keep it
    private. It does not contain the configuration. If FILE is -, the backup goes to standard output.

    \b
    Examples:
      rotator store backup rotator-backup.db
      rotator store backup rotator-backup.db --force
    """
    config = session.load_config()
    table = require_embedded_store(config)
    if file == "-" and is_terminal():
        raise click.UsageError(
            "standard output is a terminal, and the backup contains keys: redirect it to a file or "
            "to a program, or name a file"
        )
    reserve_stdout_for_audit(file == "-")
    confirm = partial(is_confirmed, f"{escape_controls(file)} exists. Overwrite it?", yes=force)
    try:
        # A signal must not end the process while a temporary file has keys.
        with interruptible_caller():
            if file == "-":
                result = back_up_to_stream(config, table, sys.stdout.buffer)
            else:
                result = back_up_to_file(config, table, Path(file), confirm)
    except CancelledError:
        print_failure(
            f"{file} exists, so no backup was written: choose another name, or add --force"
        )
        return exit_codes.FAILURE
    echo(
        f"Wrote a verified backup to {'standard output' if file == '-' else file} "
        f"({pluralize(result.secrets, 'secret')}, {result.size:,} bytes)."
    )
    echo("The backup contains working API keys: encrypt it, or keep it private.")
    echo(f"The configuration is not in the backup. Also save {config.source}.")
    for problem in result.skipped_edits:
        warn(f"the backup has a file's last valid content, without its latest edit: {problem}")
    for warning in result.warnings:
        warn(warning)
    return exit_codes.ATTENTION if result.skipped_edits else exit_codes.DONE


@store.command()
@click.argument("file", type=click.Path(readable=False, allow_dash=True))
@_yes_option
@pass_session
def restore(session: CliSession, file: str, *, yes: bool) -> int:
    """Restore the embedded store from a backup, and continue rotating.

    Stop the daemon first; a schedule can stay. Applications keep their working keys, and get a new
    key if theirs is lost. A customer without a working key stays suspended until you decide. Do not
    use this to copy a store that is still in use. If FILE is -, the backup is read from standard
    input, and --yes is required.

    \b
    Examples:
      rotator store restore rotator-backup.db

    \b
    Exit codes:
      0  the store is restored, and rotation continues
      1  nothing was restored, or a later step failed; the output says which
      3  the store is in use, or you need to act; the output says how
    """
    config = session.load_config()
    table = require_embedded_store(config)
    if file == "-" and not yes:
        raise click.UsageError(
            "the backup is on standard input, so rotator cannot ask for confirmation: add --yes to "
            "confirm that no other installation uses the backed-up store"
        )
    if file == "-" and sys.stdin.isatty():
        raise click.UsageError("standard input is a terminal: redirect it, or name a file")

    def confirm(plan: RestorePlan) -> bool:
        print_restore_plan(config, plan)
        return is_confirmed(
            "Is the original store out of use, so that this is not a copy?", yes=yes
        )

    try:
        with interruptible_caller() as caller:
            source = sys.stdin.buffer if file == "-" else Path(file)
            result = restore_store(config, table, source, caller, confirm)
    except CancelledError:
        warn("nothing was restored" + ("" if yes else " (without a terminal, add --yes)"))
        return exit_codes.FAILURE
    return print_restore_result(config, result)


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
