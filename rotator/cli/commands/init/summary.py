"""Prints what ``init`` has written, and the operator's next steps."""

from __future__ import annotations

import shlex
from pathlib import Path

from rotator.cli.output import echo, warn
from rotator.core.formatting import format_names, pluralize
from rotator.services.init.access import InitAccess
from rotator.services.init.workflow import InitResult


def print_summary(file: Path, result: InitResult) -> None:
    """Print where rotator's state will be, and which targets and groups the file has."""
    _print_state_notes(result)
    echo()
    groups = [target for target in result.targets if target.members]
    contents = pluralize(len(result.targets) - len(groups), "target")
    contents += f" and {pluralize(len(groups), 'group')} of customers" if groups else ""
    echo(f"Wrote {file} with {contents}. Nothing was changed in Vault or at OpenRouter.")
    for group in groups:
        if not group.is_unlimited and group.key and group.key.limit_reset is None:
            warn(
                f"new customers of the group {group.name} get no spending limit until you set `key` in its "
                "[[group]] table: do that before `rotator run`"
            )


def _print_state_notes(result: InitResult) -> None:
    """Print notes on the state path: existing installations, and who can write to it."""
    state, mount = result.state, result.dedicated_mount
    if state.installation is not None:
        echo(
            f"{state.prefix} contains the state of the rotator instance {state.instance}, and the new configuration uses that state. "
            "If the previous configuration had policies or hooks, add them again."
        )
    if state.other_prefixes:
        echo(
            f"More rotator state is at {format_names(state.other_prefixes)}; to use it instead, change `state` and `instance`."
        )
    if state.installation is None and state.writable and not state.prefix.startswith(f"{mount}/"):
        echo(
            f"rotator's own data will be in {state.prefix}. If applications can write there, first create an engine "
            f'for it, with `{_format_mount_command(mount)}`, and set `state` to "{mount}/{state.instance}".'
        )
    if not state.writable and result.has_dedicated_mount:
        echo(
            f"Your token cannot write {state.prefix}: before `rotator run`, give it the policy that "
            "`rotator vault-policy` prints."
        )


def print_next_steps(
    file: Path, result: InitResult, access: InitAccess, *, config_is_found: bool
) -> None:
    """Print the commands to run next.

    Args:
        config_is_found: whether commands find the file without further settings.
    """
    echo("Next, run:")
    echo()
    if not result.state.writable and not result.has_dedicated_mount:
        echo(f"  {_format_mount_command(result.dedicated_mount)}", wrap=False)
    if access.token_was_prompted:
        variable = access.token_source.env
        echo(f"  read -rs {variable} && export {variable}    # then paste your token", wrap=False)
    if not config_is_found:
        echo(f"  export ROTATOR_CONFIG={shlex.quote(str(file))}", wrap=False)
    echo("  rotator plan          # preview what rotator will do", wrap=False)
    echo("  rotator run --once    # do what is due now, such as creating a first key", wrap=False)
    echo()
    echo("Keep this file: it identifies this installation's keys. To run rotator permanently:")
    echo()
    echo("  with systemd     docs/install-systemd.md", wrap=False)
    echo("  in a container   docs/install-container.md", wrap=False)
    echo("  on Kubernetes    docs/install-kubernetes.md", wrap=False)
    echo("  in a terminal    rotator run", wrap=False)


def _format_mount_command(mount: str) -> str:
    return f"vault secrets enable -path={mount} kv-v2"
