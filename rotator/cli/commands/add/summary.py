"""Reports what ``add`` did, and what the operator does next."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from rotator.cli.common.outcome_output import print_deliveries
from rotator.cli.output import echo, short_hash, terminal_width, warn
from rotator.core.model.outcome import Outcome
from rotator.services.add.model import AddPlan
from rotator.services.add.workflow import AddResult
from rotator.services.clock import current_time
from rotator.services.schedule.lookup import find_schedules


def print_new_key(outcome: Outcome) -> None:
    """Print a target's first key, and what it could not inherit."""
    echo(f"{outcome.name}: created the key {short_hash(outcome.new)}")
    if outcome.detail:
        warn(f"{outcome.name}: {outcome.detail}")


def print_configured(plan: AddPlan, config_file: Path) -> None:
    """Print that the configuration was written, if it was."""
    if plan.changes_config:
        echo(f"{'Updated' if plan.new_store is None else 'Created'} {config_file}.")


def print_summary(result: AddResult, rotator: Sequence[str]) -> None:
    """Print the deliveries and the next steps. `rotator` is how each later command begins."""
    outcomes = result.deliveries.outcomes
    for outcome in outcomes:
        if not outcome.is_success:
            warn(f"{outcome.name}: {outcome.detail}")
    print_deliveries(outcomes)
    if not result.plan.has_work:
        echo("Nothing was changed, because this is already configured.")
    for note in _list_notes(result):
        echo(note)
    echo()
    echo("Next steps:")
    steps = [
        (("deliver", target.name), "test the delivery and its hooks")
        for target in result.plan.targets
    ]
    if not _is_daemon_running(result) and not find_schedules(result.config.source):
        steps.append((("service", "install"), "rotate keys on schedule"))
    commands = [shlex.join((*rotator, *arguments)) for arguments, _ in steps]
    width = max(map(len, commands))
    for command, (_, purpose) in zip(commands, steps, strict=True):
        line = f"  {command.ljust(width)}  # {purpose}"
        echo(line if len(line) <= terminal_width() else f"  {command}", wrap=False)


def _is_daemon_running(result: AddResult) -> bool:
    return result.last_run is not None and result.last_run.is_daemon_running(current_time())


def _list_notes(result: AddResult) -> Iterator[str]:
    """Yield what later commands and a running daemon need in order to use the configuration."""
    plan = result.plan
    if plan.new_store is not None and (variable := result.config.openrouter.management_key.env):
        yield f"Later commands also read the management key from {variable}."
    if not plan.changes_config:
        return
    is_running = _is_daemon_running(result)
    if plan.new_store is not None and not is_running:
        return
    subject = "The running daemon" if is_running else "If a daemon is running, it"
    if plan.new_store is not None or any(target.changes_hook for target in plan.targets):
        yield f"{subject} needs a restart, because it reads hooks only when it starts."
    elif plan.network_changes:
        yield f"{subject} needs a restart, because it reads [openrouter] only when it starts."
    else:
        yield f"{subject} needs a reload: send it SIGHUP."
