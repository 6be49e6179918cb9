"""``rotator remove``: stop managing an application's key."""

from __future__ import annotations

from collections.abc import Iterator

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.preview import Row, describe_key, print_rows, require_confirmation
from rotator.cli.common.session import InterruptFlag, complete_target, pass_session, terminal_caller
from rotator.cli.output import echo, short_hash, warn
from rotator.core.formatting import format_names
from rotator.services.common.clock import current_time
from rotator.services.remove.keys import KeyFate
from rotator.services.remove.workflow import RemovePlan, remove_target

_LABELS = {KeyFate.KEPT: "Keeps", KeyFate.RETIRES: "Retires", KeyFate.REVOKED: "Disables"}


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.option(
    "--revoke", is_flag=True, help="Disable all its keys now, unless another target uses them."
)
@click.option("--yes", is_flag=True, help="Do not prompt.")
@pass_session
def remove(session: CliSession, *, name: str, revoke: bool, yes: bool) -> int:
    """Remove the target NAME and its hooks from the configuration.

    The application keeps working: rotator keeps and names every key that the application may have,
    and no longer rotates those keys. Other old keys are disabled once they are unused. If the
    application is gone, add --revoke to disable all its keys now.

    The command shows what it will do, and asks once. It also works for a target that you have
    already deleted from the configuration. It never changes the application's files.

    \b
    Examples:
      rotator remove billing
      rotator remove billing --revoke

    \b
    Exit codes:
      0  the target is removed
      1  an operation failed; run the command again
      2  the target or the configuration cannot be used, and nothing was changed
    """
    interrupt = InterruptFlag()

    def confirm(plan: RemovePlan) -> None:
        _print_preview(name, plan)
        require_confirmation(interrupt, yes=yes)

    caller = terminal_caller(interrupt)
    plan = remove_target(session.load_config(), name, confirm, caller, revoke=revoke)
    for line in _list_results(name, plan):
        echo(line)
    return exit_codes.DONE


def _print_preview(name: str, plan: RemovePlan) -> None:
    suffix = "" if plan.edit.has_target else ", which is not in this configuration"
    echo(f"Target {name}{suffix}")
    print_rows((*_list_config_rows(plan), *_list_key_rows(plan)))
    echo()
    if plan.successor is None and not plan.edit.has_target and plan.keys:
        warn(f"if another configuration still has {name}, run the command with that one instead")
    if plan.successor is not None and (plan.edit.hooks or plan.edit.shared_hooks):
        warn(
            f"{plan.successor} now serves the secret of {name}. To keep the hooks, put "
            f"{plan.successor} into their `targets` instead"
        )


def _list_config_rows(plan: RemovePlan) -> Iterator[Row]:
    if plan.edit.has_target:
        yield "Removes", f"its [[target]] from {plan.config.source}"
    for hook in plan.edit.hooks:
        yield "Removes", f"its hook: {hook}"
    for hook in plan.edit.shared_hooks:
        yield "Removes", f"its name from a hook that other targets keep: {hook}"


def _list_key_rows(plan: RemovePlan) -> Iterator[Row]:
    for decision in plan.keys:
        yield _LABELS[decision.fate], describe_key(decision.key)
        if decision.cause:
            yield "", f"because {decision.cause}"
        elif decision.fate is KeyFate.RETIRES and plan.is_discoverable:
            yield "", "a later run disables it once it is unused"
        elif decision.fate is KeyFate.RETIRES:
            command = f"rotator keys disable {short_hash(decision.hash)}"
            yield "", f"run `{command}` once it is unused, because runs may not list the ledgers"
    if not plan.keys:
        yield "Keys", "none that works"


def _list_results(name: str, plan: RemovePlan) -> Iterator[str]:
    """Yield what was done, and what the operator may have to do next."""
    if plan.edit.changes_config:
        yield f"Updated {plan.config.source}."
    yield f"{name} is removed."
    for decision in plan.select_keys(KeyFate.REVOKED):
        yield f"{name}: {short_hash(decision.hash)} is disabled"
    kept = plan.select_keys(KeyFate.KEPT)
    if own := [short_hash(decision.hash) for decision in kept if not decision.is_shared]:
        yield (
            f"Still enabled, and no longer rotated: {format_names(own, len(own))}. If the "
            f"application is gone, run `rotator remove {name} --revoke`."
        )
    is_running = plan.last_run is not None and plan.last_run.is_daemon_running(current_time())
    if is_running and plan.edit.changes_config:
        needs_restart = plan.edit.hooks or plan.edit.shared_hooks
        step = "restart it" if needs_restart else "send it SIGHUP"
        yield f"The running daemon keeps rotating {name} until you {step}."
