"""Removes the schedule of a configuration, for ``rotator service remove``."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from rotator.adapters.scheduler.model import InstalledSchedule, Scheduler, SchedulerError
from rotator.errors import ConfigurationError
from rotator.services.common.errors import CancelledError
from rotator.services.schedule import lookup
from rotator.services.schedule.lookup import (
    HARDENED_TIMER,
    describe_installed,
    find_manual_schedules,
    is_run_by_wrapper,
    resolve_config,
)
from rotator.structs import Frozen


class RemoveResult(Frozen):
    """The outcome of a removal.

    Attributes:
        removed: the description of each entry that was removed.
        warnings: the schedules that remain, each with the way to remove it.
    """

    removed: tuple[str, ...]
    warnings: tuple[str, ...]


def remove_schedule(config: Path, confirm: Callable[[Sequence[str]], bool]) -> RemoveResult:
    """Remove what `install_schedule` wrote for a configuration, and nothing else.

    The configuration is not read, so that a schedule can be removed after its file is gone.
    `confirm` receives the descriptions of the entries, and is not called if there are none.

    Raises:
        ConfigurationError: the command runs through the hardened service's wrapper.
        CancelledError: the operator declined.
        SchedulerError: the scheduler failed.
    """
    if is_run_by_wrapper(os.environ):
        problem = (
            "the hardened service has its own timer, so nothing was changed. To stop that timer, "
            f"run `systemctl disable --now {HARDENED_TIMER}`"
        )
        raise ConfigurationError((problem,))
    host = lookup.detect_host()
    config = resolve_config(config)
    installed = _list_installed(lookup.list_schedulers(host))
    own = [(scheduler, entry) for scheduler, entry in installed if entry.config == config]
    descriptions = tuple(entry.description for _, entry in own)
    if own and not confirm(descriptions):
        raise CancelledError
    for scheduler, entry in own:
        scheduler.remove(entry.name)
    warnings = [
        f"{schedule.description} still runs this configuration: {schedule.removal}"
        for schedule in find_manual_schedules(config, host)
    ]
    if not own:  # the operator may have meant another configuration
        warnings += (
            f"{entry.description} runs another configuration: to remove that schedule, "
            f"{describe_installed(entry).removal}"
            for _, entry in installed
        )
    return RemoveResult(descriptions, tuple(warnings))


def describe_removable(config: Path) -> list[str]:
    """Return the description of each entry that `remove_schedule` would remove."""
    if is_run_by_wrapper(os.environ):
        return []
    installed = lookup.list_installed(lookup.detect_host())
    return [entry.description for _, entry in installed if entry.config == resolve_config(config)]


def _list_installed(schedulers: Sequence[Scheduler]) -> list[tuple[Scheduler, InstalledSchedule]]:
    """Return all installed entries. Only the first scheduler, the one in use, must be readable."""
    installed = []
    for scheduler in schedulers:
        try:
            installed += [(scheduler, entry) for entry in scheduler.list_schedules()]
        except SchedulerError:
            if scheduler is schedulers[0]:
                raise
    return installed
