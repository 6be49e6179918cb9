"""Schedules a job with a line in the user's crontab."""

import os
import re
import shutil
from collections.abc import Iterator

from rotator.adapters.scheduler import crontab
from rotator.adapters.scheduler.crontab import CrontabRun
from rotator.adapters.scheduler.model import (
    VERIFICATION_TIMEOUT_SECONDS,
    Host,
    InstalledSchedule,
    Job,
    SchedulerError,
)
from rotator.adapters.scheduler.system import list_directory, read_text, run_command

_DAEMON_NAMES = frozenset({"cron", "crond", "dcron", "fcron"})
_PID_FILES = ("run/crond.pid", "var/run/cron.pid")

_NO_CRONTAB = re.compile(r"no crontab for|can't open '[^']*': No such file")
"""How Vixie cron's descendants and BusyBox say that the user has no crontab yet."""

_SYSTEM_CRONTAB_NAME = re.compile(r"[\w-]+")
"""cron ignores other files in ``/etc/cron.d``, such as ``rotator.disabled``."""


class CronScheduler:
    """Implements `Scheduler` with the `crontab` program."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._location = f"the crontab of {host.user}"

    def list_schedules(self) -> list[InstalledSchedule]:
        runs = crontab.find_runs(self._read(), self._host.home, self._host.user)
        return list(
            dict.fromkeys(
                InstalledSchedule(run.job_name, run.config, f"a line in {self._location}")
                for run in runs
                if run.job_name is not None and run.config is not None
            )
        )

    def find_manual_runs(self) -> Iterator[tuple[str, CrontabRun]]:
        """Yield each line that runs rotator and that an operator wrote, with its crontab's name."""
        etc = self._host.root / "etc"
        for path in (etc / "crontab", *list_directory(etc / "cron.d")):
            if _SYSTEM_CRONTAB_NAME.fullmatch(path.name):
                for run in crontab.find_runs(read_text(path), self._host.home, None):
                    yield str(path), run
        for run in crontab.find_runs(self._read(), self._host.home, self._host.user):
            if run.job_name is None:
                yield self._location, run

    def render(self, job: Job) -> dict[str, str]:
        if shutil.which("crontab") is None:
            raise SchedulerError(
                "this machine has no scheduler: systemd is not running, and there is no `crontab` "
                "program. Install cron, or keep `rotator run` running under a process supervisor"
            )
        line = crontab.render_line(job)
        if len(os.fsencode(line)) > crontab.MAX_LINE_BYTES:
            raise SchedulerError(
                f"the crontab line would exceed cron's limit of {crontab.MAX_LINE_BYTES} bytes: "
                "move the configuration to a shorter path"
            )
        return {self._location: f"{line}\n"}

    def describe_side_effects(self) -> Iterator[str]:
        yield from ()

    def run_verification(self, job: Job) -> str:
        """Run the verification with the shell, the variables and the directory that cron uses."""
        environment = {
            "HOME": str(self._host.home),
            "LOGNAME": self._host.user,
            "PATH": "/usr/bin:/bin",
            "SHELL": "/bin/sh",
            **crontab.parse_variables(self._read(), job.name),
        }
        result = run_command(
            (environment["SHELL"], "-c", crontab.render_run(job.verification_command)),
            environment=environment,
            directory=self._host.home,
            timeout=VERIFICATION_TIMEOUT_SECONDS,
        )
        return result.stderr + result.stdout

    def install(self, job: Job) -> None:
        self._replace_line(job.name, crontab.render_line(job))

    def find_warnings(self) -> Iterator[str]:
        if not self._is_daemon_running():
            yield (
                "no cron daemon is running, so no key is rotated until you start one, for example "
                "with `sudo service cron start`"
            )

    def describe_log(self, job: Job) -> str:
        del job
        return "cron mails you its warnings and errors, if this machine can send mail."

    def remove(self, name: str) -> None:
        self._replace_line(name, None)

    def _read(self) -> str:
        """Return the user's crontab. An unreadable one is an error, so that it is never replaced."""
        if shutil.which("crontab") is None:
            return ""
        result = run_command(("crontab", "-l"))
        if result.code != 0 and _NO_CRONTAB.search(result.stderr):
            return ""
        return result.require_success().stdout

    def _replace_line(self, name: str, line: str | None) -> None:
        """Edit the crontab as it is now, because it may have changed during the confirmation."""
        current = self._read()
        edited = crontab.replace_line(current, name, line)
        if edited == current:
            return
        run_command(("crontab", "-"), stdin=edited).require_success()
        saved = self._read()
        if crontab.replace_line(saved, name, line) != saved:
            raise SchedulerError(f"{self._location} was not saved: check it with `crontab -l`")

    def _is_daemon_running(self) -> bool:
        processes = self._host.root / "proc"
        if not read_text(processes / "1/comm"):  # BSD, or other users' processes are hidden
            return any(os.path.lexists(self._host.root / name) for name in _PID_FILES)
        return any(
            read_text(process / "comm").strip() in _DAEMON_NAMES
            for process in list_directory(processes)
            if process.name.isdigit()
        )
