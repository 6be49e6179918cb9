"""Finds what already runs a configuration on a schedule. Changes nothing."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rotator.adapters.scheduler.cron import CronScheduler
from rotator.adapters.scheduler.crontab import CrontabRun
from rotator.adapters.scheduler.model import (
    INTERVAL_MINUTES,
    Host,
    InstalledSchedule,
    Scheduler,
    SchedulerError,
)
from rotator.services.schedule import host as hosts
from rotator.services.schedule.hardened import HARDENED_TIMER, is_hardened_timer_enabled


@dataclass(frozen=True, slots=True)
class Schedule:
    """Something that runs a configuration on a schedule.

    Attributes:
        description: a noun phrase, such as "line 3 of /etc/crontab".
        removal: the instruction that removes it.
    """

    description: str
    removal: str


def resolve_config(config: Path) -> Path:
    """Return the path that identifies a configuration, which need not exist."""
    return Path(os.path.realpath(config))


def find_schedules(config: Path) -> list[Schedule]:
    """Return every known schedule of a configuration. An unreadable scheduler is skipped."""
    host = hosts.detect_host()
    config = resolve_config(config)
    installed = [
        describe_installed(schedule)
        for _, schedule in list_installed(host)
        if schedule.config == config
    ]
    return [*installed, *find_manual_schedules(config, host)]


def add_schedule_advice(config: Path, missing_run_message: str) -> str:
    """Return a message about a missing run, with other advice if a schedule is installed."""
    if not (schedules := find_schedules(config)):
        return missing_run_message
    return (
        f"{missing_run_message.partition(': ')[0]}: wait for {schedules[0].description}; if no run "
        f"starts within {INTERVAL_MINUTES} minutes, run `rotator service install`"
    )


def list_installed(host: Host) -> Iterator[tuple[Scheduler, InstalledSchedule]]:
    """Yield what `service install` wrote for this user. An unreadable scheduler is skipped."""
    for scheduler in hosts.list_schedulers(host):
        with suppress(SchedulerError):
            for schedule in scheduler.list_schedules():
                yield scheduler, schedule


def describe_installed(schedule: InstalledSchedule) -> Schedule:
    command = shlex.join(("rotator", "--config", str(schedule.config), "service", "remove"))
    return Schedule(schedule.description, f"run `{command}`")


def find_manual_schedules(config: Path, host: Host) -> Iterator[Schedule]:
    """Yield the schedules of a configuration that `service install` did not write."""
    if is_hardened_timer_enabled(config, host):
        yield Schedule(HARDENED_TIMER, f"run `systemctl disable --now {HARDENED_TIMER}`")
    with suppress(SchedulerError):
        for crontab, run in CronScheduler(host).find_manual_runs():
            if (path := run.config or _locate_default_config(run, host)) is None:
                continue
            if resolve_config(path) == config:
                # The line itself is not quoted, because it may assign the management key.
                editor = "" if crontab.startswith("/") else " with `crontab -e`"
                yield Schedule(f"line {run.line_number} of {crontab}", f"delete that line{editor}")


def _locate_default_config(run: CrontabRun, host: Host) -> Path | None:
    """Return the configuration that a line without ``--config`` finds, or None if it is unknown."""
    system_wide = host.root / "etc/rotator/config.toml"
    if os.path.lexists(system_wide):
        return system_wide
    return host.home / ".config/rotator/config.toml" if run.user == host.user else None
