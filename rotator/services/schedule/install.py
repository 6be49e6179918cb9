"""Installs or updates the schedule of a configuration, for ``rotator service install``."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

from rotator.adapters.scheduler.model import Host, Job, Scheduler, SchedulerError
from rotator.config import Config
from rotator.engine.storage.liveness import read_last_run
from rotator.errors import ConfigurationError, OperatorActionRequiredError
from rotator.services.connection import Caller, open_runtime
from rotator.services.errors import CancelledError
from rotator.services.root_files import find_modifiable_entry, find_modifiable_part
from rotator.services.schedule import host as hosts
from rotator.services.schedule import program as programs
from rotator.services.schedule.hardened import (
    HARDENED_TIMER,
    is_hardened_config,
    is_run_by_wrapper,
)
from rotator.services.schedule.lookup import (
    describe_installed,
    find_manual_schedules,
    list_installed,
    resolve_config,
)
from rotator.services.schedule.secrets import (
    KeyMove,
    describe_missing_secrets,
    move_key_tentatively,
    plan_key_move,
)
from rotator.services.schedule.verification import evaluate_verification
from rotator.wiring.mode import Mode


class VerificationError(SchedulerError):
    """The command does not work in the scheduler's environment. `problems` has the causes."""

    def __init__(self, problems: tuple[str, ...]) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


@dataclass(frozen=True, slots=True)
class InstallPlan:
    """What installing will do.

    Attributes:
        texts: the entry, by the file or crontab that it is written to.
        is_update: whether the configuration has an installed schedule already.
        notes: a sentence for each other change.
        warnings: what the operator should know before confirming.
    """

    texts: Mapping[str, str]
    is_update: bool
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class InstallResult:
    """An installed schedule.

    Attributes:
        key_file: where the management key was saved, or None if it did not have to be.
        passed_every_check: whether the verification found no problem at all.
        log: a sentence that says where the runs' warnings and errors go.
        warnings: the problems that remain.
    """

    is_update: bool
    key_file: Path | None
    passed_every_check: bool
    log: str
    warnings: tuple[str, ...]


def install_schedule(
    load_config: Callable[[], Config], caller: Caller, confirm: Callable[[InstallPlan], bool]
) -> InstallResult:
    """Show the plan, verify the command in the scheduler's environment, and install the entry.

    The verification comes first, so that a command that does not work is never scheduled. If a step
    fails, the configuration and an earlier entry stay as they were.

    Args:
        load_config: is not called through the hardened service's wrapper.

    Raises:
        ConfigurationError: this program or configuration must not be scheduled.
        OperatorActionRequiredError: something else runs this configuration already.
        CancelledError: the operator declined.
        SchedulerError: the verification or the scheduler failed.
    """
    host = hosts.detect_host()
    config = None if is_run_by_wrapper(os.environ) else load_config()
    if config is None or is_hardened_config(resolve_config(config.source), host):
        problem = (
            "the hardened service has its own timer, so nothing was changed. To use that timer "
            f"instead of the daemon, run `systemctl disable --now rotator.service` and "
            f"`systemctl enable --now {HARDENED_TIMER}`"
        )
        raise ConfigurationError((problem,))
    program = programs.locate_program()
    job = Job(program.command, resolve_config(config.source))
    key_move = plan_key_move(config)
    if problems := tuple(_find_obstacles(config, job, program, key_move, host)):
        raise ConfigurationError(problems)

    scheduler = hosts.list_schedulers(host)[0]
    installed = list(list_installed(host))
    earlier = [(owner, entry) for owner, entry in installed if entry.name == job.name]
    misplaced = [(owner, entry) for owner, entry in earlier if type(owner) is not type(scheduler)]
    warnings = [
        *_check_other_runners(config, job, host, caller, is_update=bool(earlier)),
        *describe_missing_secrets(config),
        *(
            f"{entry.description} runs {entry.config}, which no longer exists: "
            f"{describe_installed(entry).removal}"
            for _, entry in installed
            if not os.path.lexists(entry.config)
        ),
    ]
    if program.is_temporary:
        warnings.append(
            f"{job.program[0]} is in a cache, and the schedule stops working when the cache is "
            "cleaned: install rotator with `pipx install`, and repeat this command"
        )
    notes = [
        *([key_move.describe()] if key_move else []),
        *(f"This replaces {entry.description}." for _, entry in misplaced),
        *scheduler.describe_side_effects(),
    ]
    if not confirm(InstallPlan(scheduler.render(job), bool(earlier), (*notes,), (*warnings,))):
        raise CancelledError

    with move_key_tentatively(key_move) if key_move else nullcontext() as key_file:
        problems = _verify_and_install(scheduler, job)
    for owner, entry in misplaced:
        owner.remove(entry.name)
    return InstallResult(
        bool(earlier),
        key_file,
        not problems,
        scheduler.describe_log(job),
        (*problems, *scheduler.find_warnings()),
    )


def _verify_and_install(scheduler: Scheduler, job: Job) -> tuple[str, ...]:
    """Install the job if its command works, and return the warnings of the verification."""
    verification = evaluate_verification(scheduler.run_verification(job))
    if verification.failures:
        raise VerificationError(verification.failures)
    scheduler.install(job)
    return tuple(f"in a scheduled run: {warning}" for warning in verification.warnings)


def _find_obstacles(
    config: Config, job: Job, program: programs.Program, key_move: KeyMove | None, host: Host
) -> Iterator[str]:
    """Yield each reason why the job must not be scheduled, with the next step."""
    for word in (*job.program, str(job.config), str(host.home)):
        # A line break would start another entry, and units and property lists must be UTF-8.
        if any(unicodedata.category(character) in ("Cc", "Cs") for character in word):
            yield (
                f"cannot schedule {word!r}, because the path contains a control character or is "
                "not UTF-8: rename it"
            )
    if config.audit.path is None:
        yield (
            "cannot schedule a configuration that writes the audit trail to standard output, which "
            f"a scheduled run discards: set `audit.path` in {config.source} to a file"
        )
    if not host.is_root:
        return
    files = (Path(job.program[0]), *program.files, job.config)
    parts = (
        *map(find_modifiable_part, (*files, key_move.directory) if key_move else files),
        *map(find_modifiable_entry, program.directories),
    )
    if modifiable := dict.fromkeys(filter(None, parts)):
        for part in modifiable:
            yield f"cannot schedule rotator as root, because another user can modify {part}"
        yield (
            "run this command as the user who owns the applications, or keep the program and the "
            "configuration in directories that only root can write to"
        )


def _check_other_runners(
    config: Config, job: Job, host: Host, caller: Caller, *, is_update: bool
) -> list[str]:
    """Return warnings about whatever else runs the configuration, or refuse a second schedule.

    An update adds no schedule, so it is never refused.

    Raises:
        OperatorActionRequiredError: a daemon or a crontab line runs this configuration.
    """
    conflicts = [
        f"{schedule.description} already runs this configuration: to use only the new schedule, "
        f"{schedule.removal}, and repeat this command"
        for schedule in find_manual_schedules(job.config, host)
    ]
    warnings = []
    with open_runtime(config, Mode.READ_STORE, caller) as runtime:
        last_run, _ = read_last_run(runtime.ledgers, config.rules) or (None, "")
        now = runtime.clock.now()
    if last_run is not None and last_run.is_daemon_running(now):
        if last_run.rules_digest in ("", config.rules):
            conflicts.append(
                f"a daemon on {last_run.host} already runs this configuration, so it needs no "
                "schedule: to use a schedule instead, stop the daemon, and repeat this command "
                "(after ten minutes, if the daemon was killed)"
            )
        else:
            warnings.append(
                f"a daemon on {last_run.host} uses the same store with other targets or policies: "
                "if it runs an earlier version of this configuration, reload it instead of adding "
                "a schedule"
            )
    if conflicts and not is_update:
        raise OperatorActionRequiredError("; ".join(conflicts))
    return [*conflicts, *warnings]
