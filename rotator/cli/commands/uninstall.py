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
from rotator.cli.output import echo, is_terminal, warn
from rotator.config import Config
from rotator.core.formatting import format_names, pluralize, short_hash
from rotator.core.model.liveness import LEGACY_DAEMON_WARNING
from rotator.services.common.errors import CancelledError
from rotator.services.schedule import lookup
from rotator.services.schedule.remove import describe_removable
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
    """Remove rotator's state and schedule. Keys that are in use keep working.

    If you run a daemon, stop it first. The command lists what it will remove, and asks for
    confirmation. If it is interrupted, run it again.

    It removes the schedule that `rotator service install` wrote for this configuration, and rotator's
    own data in the store. It also deletes old keys that no application uses. It keeps the current
    keys, the secrets that contain them, the customer lists and the audit trail.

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
        # The keys that remain are listed afterwards, with their whole hashes.
        on_plan=partial(_print_plan, config, is_brief=is_terminal()),
        on_schedule_removed=lambda description: echo(f"removed the schedule ({description})"),
        on_old_keys_changed=lambda target, actions: echo(f"{target}: {actions}"),
        on_old_keys_remaining=partial(_print_remaining_keys, config),
        on_other_keys_remaining=_print_other_keys,
        on_documents_removed=lambda _: echo("removed rotator's state from the store"),
    )

    def confirm(plan: UninstallPlan | None, schedules: Sequence[str]) -> bool:
        return is_confirmed(_format_question(plan, schedules), yes=yes)

    try:
        leftovers = remove_installation(config, caller, confirm, callbacks)
    except CancelledError:
        warn("nothing was removed (without a terminal, add --yes)")
        return exit_codes.FAILURE
    _print_database_notice(config)
    _print_credentials_notice(config)
    if commands := [*_vault_cleanup_commands(leftovers), *_host_cleanup_commands(config)]:
        echo("To remove the rest, run:")
    for command in commands:
        echo(f"  {command}", wrap=False)
    return exit_codes.DONE


def _format_question(plan: UninstallPlan | None, schedules: Sequence[str]) -> str:
    """Return a question that names everything that the answer deletes."""
    subjects = ["the schedule"] if schedules else []
    if plan is not None:
        if plan.due_keys:
            subjects.append(f"up to {pluralize(len(plan.due_keys), 'old key')}")
        subjects.append("rotator's state")
    *others, last = subjects
    return f"Permanently delete {', '.join(others)}{' and ' if others else ''}{last}?"


def _warn_about_schedules(config: Config) -> None:
    """Name each schedule that rotator did not write, and therefore does not remove."""
    path = lookup.resolve_config(config.source)
    for schedule in lookup.find_manual_schedules(path, lookup.detect_host()):
        warn(
            f"{schedule.description} still runs rotator, which would start again or report its "
            f"state as lost: {schedule.removal}"
        )


def _print_plan(config: Config, plan: UninstallPlan | None, *, is_brief: bool = False) -> None:
    """Print what uninstalling will remove and what it will keep.

    A `plan` of None means that there is no stored state. `is_brief` shortens the hashes.
    """
    schedules = describe_removable(config.source)
    if plan is None:
        echo(f"rotator has no data at {config.backend.state}")
        _print_item("the schedule to remove", schedules)
        _warn_about_schedules(config)
        return
    echo("This will be removed permanently:")
    _print_item("the schedule", schedules)
    echo(f"- rotator's state: {pluralize(plan.document_count, 'record')} at {config.backend.state}")
    echo("- including any spending reports and compliance records", indent=4)
    _print_item(
        f"including the data of targets that are not in {config.source} (another configuration may still use them)",
        plan.unconfigured_targets,
    )
    _print_old_keys(
        "- old keys, unless an application still uses them", plan.due_keys, is_brief=is_brief
    )
    echo("This will be kept:")
    _print_old_keys("- old keys", plan.kept_keys, is_brief=is_brief)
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
    lists = "the customer lists and " if config.groups else ""
    for store in config.backend.directories:
        echo(f"- the secrets' files, from which applications read their keys: {store}", indent=4)
        echo(
            f"- the database, with {lists}earlier versions of the secrets. "
            f"Applications do not need it: {store}/rotator.db",
            indent=4,
        )
    _print_item("the audit trail", [str(config.audit.path or "standard output")])
    if not plan.has_liveness_record and config.vault is not None:  # 0.3.0 had only Vault
        warn(LEGACY_DAEMON_WARNING)
    _warn_about_schedules(config)


def _print_item(text: str, names: Sequence[str]) -> None:
    """Print a list item with its names, or nothing if there are no names."""
    if names:
        echo(f"- {text}: {', '.join(names)}", indent=4)


def _print_old_keys(
    heading: str, entries: Sequence[OldKeyEntry], *, is_brief: bool = False
) -> None:
    """Print each key with its hash, which the API takes, and its name, which the console shows."""
    if entries:
        echo(f"{heading} (target, hash, state, name):")
    for entry in entries:
        state = "disabled" if entry.is_disabled else "enabled"
        key_hash = short_hash(entry.key.hash) if is_brief else entry.key.hash
        cells = [entry.target, key_hash, state, "-" if entry.name is None else entry.name]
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
    lists = " or you want to keep the customer lists" if config.groups else ""
    for database in filter(Path.exists, databases):
        echo(
            f"{database} still contains API keys, and applications do not need it. Unless another "
            f"configuration uses this store{lists}, you can delete it, "
            "together with rotator.db-wal and rotator.db-shm if they exist."
        )


def _print_credentials_notice(config: Config) -> None:
    """Name what remains at other services: the management key, and the dead man's switch."""
    echo(
        f"The management key ({config.openrouter.management_key}) is kept. Unless something else "
        "uses it, delete it there and in OpenRouter's console."
    )
    if config.notify is not None and config.notify.ping is not None:
        echo("Pause or delete the dead man's switch, or it will report that rotator has stopped.")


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
