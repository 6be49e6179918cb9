"""``rotator uninstall``: remove rotator's state, and keep everything that applications need."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import filterfalse
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.session import is_confirmed, pass_session, terminal_caller
from rotator.cli.config_lookup import DEFAULT_CONFIG_PATH
from rotator.cli.output import echo, warn
from rotator.config import Config
from rotator.core.formatting import format_names, pluralize
from rotator.core.model.liveness import LEGACY_DAEMON_WARNING
from rotator.services.common.errors import CancelledError
from rotator.services.schedule.lookup import find_schedules
from rotator.services.uninstall.remaining_keys import OldKeyEntry, RemainingKey
from rotator.services.uninstall.vault import VaultLeftovers
from rotator.services.uninstall.workflow import (
    UninstallCallbacks,
    UninstallPlan,
    preview_uninstall,
    remove_installation,
)

_MAX_SERVED_TARGETS_LISTED = 20
_SYSTEMD_UNIT = Path("/etc/systemd/system/rotator.service")
_HOST_DIRECTORIES = ("/opt/rotator", "/etc/rotator", "/var/lib/rotator", "/var/lib/private/rotator")
_UNINSTALL_COMMANDS = {
    "uv": "uv tool uninstall openrouter-rotator",
    "pipx": "pipx uninstall openrouter-rotator",
}


@click.command()
@click.option(
    "--dry-run", is_flag=True, help="Only list what would be removed and what would be kept."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_session
def uninstall(session: CliSession, *, dry_run: bool, yes: bool) -> int:
    """Remove rotator's state. Keys that are in use keep working.

    Stop the daemon or remove the schedule first. The command lists what it will remove, and asks for
    confirmation. If it is interrupted, run it again.

    It removes rotator's own data in the store, and deletes old keys that no application uses. It keeps
    the current keys, the secrets that contain them, the customer lists and the audit trail.

    Save the output: it lists the keys that remain at OpenRouter, and the commands that remove the
    program and, with Vault, its policies.

    \b
    Examples:
      rotator uninstall --dry-run
      rotator uninstall
    """
    config = session.load_config()
    caller = terminal_caller()
    if dry_run:
        _print_plan(config, preview_uninstall(config, caller))
        return exit_codes.DONE
    callbacks = UninstallCallbacks(
        on_plan=partial(_print_plan, config),
        on_old_keys_changed=lambda target, actions: echo(f"{target}: {actions}"),
        on_old_keys_remaining=partial(_print_remaining_keys, config),
        on_other_keys_remaining=_print_other_keys,
        on_documents_removed=lambda count: echo(
            f"removed {pluralize(count, 'document')} from the store"
        ),
    )
    try:
        leftovers = remove_installation(
            config, caller, lambda _: is_confirmed("Remove it?", yes=yes), callbacks
        )
    except CancelledError:
        warn("nothing was removed (without a terminal, add --yes)")
        return exit_codes.FAILURE
    _print_database_notice(config)
    if commands := [*_vault_cleanup_commands(leftovers), *_host_cleanup_commands(config)]:
        echo("To remove the rest, run:")
    for command in commands:
        echo(f"  {command}", wrap=False)
    return exit_codes.DONE


def _warn_about_schedules(config: Config) -> None:
    """Name each schedule that is still installed, because its next run would undo the removal."""
    for schedule in find_schedules(config.source):
        warn(
            f"{schedule.description} still runs rotator, which would resume rotating keys: "
            f"{schedule.removal}"
        )


def _print_plan(config: Config, plan: UninstallPlan | None) -> None:
    """Print what uninstalling will remove and what it will keep.

    A `plan` of None means that there is no stored state.
    """
    if plan is None:
        echo(f"rotator has no data at {config.backend.state}")
        _warn_about_schedules(config)
        return
    echo("This will be removed permanently:")
    documents = pluralize(plan.document_count, "document")
    echo(f"- rotator's own data: {documents} at {config.backend.state}")
    _print_item(
        f"including the data of targets that are not in {config.source} (another configuration may still use them)",
        plan.unconfigured_targets,
    )
    _print_old_keys("- old keys, unless an application still uses them", plan.due_keys)
    echo("This will be kept:")
    _print_old_keys("- old keys", plan.kept_keys)
    if plan.served_targets:
        # This is the only list that is shortened: it needs no action, and the removal names each key.
        targets = format_names(plan.served_targets, _MAX_SERVED_TARGETS_LISTED)
        echo(f"- served keys, and the secrets that contain them: {targets}", indent=4)
    _print_item(
        "served keys that expire. rotator will not replace them",
        [f"{target} on {expiry:%Y-%m-%d}" for target, expiry in plan.expirations.items()],
    )
    _print_item(
        "served keys that are disabled. rotator will not enable them again",
        plan.deactivated_targets,
    )
    _print_item(
        "customer lists. Edits, end dates and temporary limits will no longer be applied",
        [path for group in config.groups for path in group.members],
    )
    for store in config.backend.directories:
        echo(f"- the secrets' files, from which applications read their keys: {store}", indent=4)
        echo(
            "- the database, with the customer lists and earlier versions of the secrets. "
            f"Applications do not need it: {store}/rotator.db",
            indent=4,
        )
    _print_item("the audit trail", [str(config.audit.path or "standard output")])
    if not plan.has_liveness_record:
        warn(LEGACY_DAEMON_WARNING)
    _warn_about_schedules(config)


def _print_item(text: str, names: Sequence[str]) -> None:
    """Print a list item with its names, or nothing if there are no names."""
    if names:
        echo(f"- {text}: {', '.join(names)}", indent=4)


def _print_old_keys(heading: str, entries: Sequence[OldKeyEntry]) -> None:
    """Print each key with its hash, which the API takes, and its name, which the console shows."""
    if entries:
        echo(f"{heading} (target, hash, state, name):")
    for entry in entries:
        state = "disabled" if entry.is_disabled else "enabled"
        cells = [entry.target, entry.key.hash, state, "-" if entry.name is None else entry.name]
        if entry.key.compromised:
            advice = "do not enable it again" if entry.is_disabled else "delete it now"
            cells.append(f"(compromised: {advice})")
        if secrets := entry.possibly_served_in:
            cells.append(f"(may still be served in {', '.join(map(str, secrets))})")
        echo("    " + "  ".join(cells), indent=6)


def _print_remaining_keys(config: Config, entries: Sequence[OldKeyEntry]) -> None:
    """Print the old keys that were not deleted, and how to delete them later."""
    _print_old_keys("These old keys remain at OpenRouter", entries)
    url = f"{config.openrouter.base_url}/keys/HASH"
    echo(
        "Save this list. When no application uses a key any more, delete it by name in "
        f"OpenRouter's console, or with the management key: `DELETE {url}`"
    )


def _print_other_keys(keys: Sequence[RemainingKey]) -> None:
    """Print the served keys, and separately the keys that rotator has no record of."""
    headings = {
        True: "These served keys are kept",
        False: "rotator created these keys, but has no record of them. They are kept, because an "
        "application may use them",
    }
    for is_served, heading in headings.items():
        if section := [key for key in keys if key.is_served is is_served]:
            echo(f"{heading} (target, hash, name):")
        for key in section:
            echo(f"    {key.target}  {key.hash}  {key.name or '-'}", indent=6)


def _print_database_notice(config: Config) -> None:
    """Say that the embedded store's database still contains keys, and can be deleted."""
    databases = (store / "rotator.db" for store in config.backend.directories)
    for database in filter(Path.exists, databases):
        echo(
            f"{database} still contains API keys, and applications do not need it. Unless another "
            "configuration uses this store or you want to keep the customer lists, you can delete it, "
            "together with rotator.db-wal and rotator.db-shm if they exist."
        )


def _vault_cleanup_commands(leftovers: VaultLeftovers) -> Iterator[str]:
    """Yield the commands that remove rotator's empty mount, role and policies from Vault."""
    if leftovers.empty_mount is not None:
        yield f"vault secrets disable {leftovers.empty_mount}"
    if leftovers.role_path is not None:
        yield f"vault delete {leftovers.role_path}"
    for policy in leftovers.policies:
        yield f"vault policy delete {policy}"


def _contains_store(config: Config, directory: str) -> bool:
    """Return whether removing a directory, or a link to it, would affect the embedded store."""
    return any(
        store.is_relative_to(directory) or store.resolve().is_relative_to(Path(directory).resolve())
        for store in config.backend.directories
    )


def _host_cleanup_commands(config: Config) -> Iterator[str]:
    """Yield the commands that remove the program and its files, which it cannot do itself."""
    if config.source == Path(DEFAULT_CONFIG_PATH) and _SYSTEMD_UNIT.exists():
        yield "rm -rf /etc/systemd/system/rotator* /etc/logrotate.d/rotator /usr/local/sbin/rotator"
        # An embedded store is usually in one of these directories, and applications still read it.
        yield shlex.join(
            ("rm", "-rf", *filterfalse(partial(_contains_store, config), _HOST_DIRECTORIES))
        )
        yield "rm -f /etc/credstore.encrypted/rotator.*"
        yield "systemctl daemon-reload"
    for installer, command in _UNINSTALL_COMMANDS.items():
        if f"/{installer}/" in sys.prefix:
            yield command
