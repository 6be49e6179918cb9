"""Prints what ``init`` has written, and the operator's next steps."""

from __future__ import annotations

import shlex
from pathlib import Path

from rotator.cli.output import say, warn
from rotator.core.formatting import few, pluralize
from rotator.services.init.access import InitAccess
from rotator.services.init.workflow import InitResult


def print_summary(file: Path, result: InitResult) -> None:
    """Print where rotator's state will be, and which targets and groups the file has."""
    _print_state_notes(result)
    say()
    groups = [target for target in result.targets if target.members]
    contents = pluralize(len(result.targets) - len(groups), "target")
    contents += f" and {pluralize(len(groups), 'group')} of customers" if groups else ""
    say(f"Wrote {file} with {contents}. Nothing was changed in Vault or at OpenRouter.")
    for group in groups:
        if not group.unlimited and group.key and group.key.limit_reset is None:
            warn(
                f"new customers of the group {group.name} get no spending limit until you set `key` in its "
                "[[group]] table: do that before `rotator run`"
            )


def _print_state_notes(result: InitResult) -> None:
    state, mount = result.state, result.dedicated_mount
    if state.installation is not None:
        say(
            f"{state.prefix} has the data of a rotator, {state.instance}: the configuration continues with it. "
            "If it had policies or hooks of its own, add them."
        )
    if state.others:
        say(
            f"There is another one at {few(state.others)}; `state` and `instance` say which one is meant."
        )
    if state.installation is None and state.writable and not state.prefix.startswith(f"{mount}/"):
        say(
            f"rotator's own data will be in {state.prefix}. If applications can write there, first create an engine "
            f'for it, with `{_format_mount_command(mount)}`, and set `state` to "{mount}/{state.instance}".'
        )
    if not state.writable and result.has_dedicated_mount:
        say(
            f"Your token cannot write {state.prefix}: before `rotator run`, give it the policy that "
            "`rotator vault-policy` prints."
        )


def print_next_steps(
    file: Path, result: InitResult, access: InitAccess, *, config_is_exported: bool
) -> None:
    """Print the commands to run next.

    Args:
        config_is_exported: whether ``ROTATOR_CONFIG`` names the file already.
    """
    say("Next, type:")
    say()
    if not result.state.writable and not result.has_dedicated_mount:
        say(f"  {_format_mount_command(result.dedicated_mount)}", fold=False)
    if access.token_was_prompted:
        variable = access.token_source.env
        say(f"  read -rs {variable} && export {variable}    # then paste your token", fold=False)
    if not config_is_exported:
        say(f"  export ROTATOR_CONFIG={shlex.quote(str(file))}", fold=False)
    say("  rotator plan          # what will happen, and why", fold=False)
    say("  rotator run --once    # does what is due now, such as a first key", fold=False)
    say()
    say(
        "To keep rotator running, continue with this file. It belongs to the keys that rotator makes."
    )
    say()
    say("  with systemd     docs/install-systemd.md", fold=False)
    say("  in a container   docs/install-container.md", fold=False)
    say("  on Kubernetes    docs/install-kubernetes.md", fold=False)
    say("  in a terminal    rotator run", fold=False)


def _format_mount_command(mount: str) -> str:
    return f"vault secrets enable -path={mount} kv-v2"
