"""Schedules a job with a systemd timer: a user timer, or a system timer for root."""

import os
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from rotator.adapters.scheduler import units
from rotator.adapters.scheduler.model import (
    JOB_NAME_PATTERN,
    VERIFICATION_TIMEOUT_SECONDS,
    Host,
    InstalledSchedule,
    Job,
    SchedulerError,
)
from rotator.adapters.scheduler.system import (
    CommandResult,
    delete_file,
    list_directory,
    read_text,
    run_command,
    write_tentatively,
    write_text,
)
from rotator.ports import Clock

SYSTEM_UNIT_DIRECTORY = "etc/systemd/system"

_MANAGER_START_SECONDS = 20


def is_systemd_running(host: Host) -> bool:
    """Return whether the machine was booted with systemd, by the test of sd_booted(3)."""
    return (host.root / "run/systemd/system").is_dir()


class SystemdScheduler:
    """Implements `Scheduler` with a timer and a service."""

    def __init__(self, host: Host, clock: Clock) -> None:
        self._host = host
        self._clock = clock
        if host.is_root:
            self._scope: tuple[str, ...] = ()
            self._unit_directory = host.root / SYSTEM_UNIT_DIRECTORY
            self._runtime_directory = host.root / "run"
        else:
            self._scope = ("--user",)
            self._unit_directory = host.home / ".config/systemd/user"
            self._runtime_directory = host.root / f"run/user/{host.uid}"

    def list_schedules(self) -> list[InstalledSchedule]:
        return [
            InstalledSchedule(path.stem, config, f"the systemd timer {path}")
            for path in list_directory(self._unit_directory)
            if path.suffix == ".timer"
            and JOB_NAME_PATTERN.fullmatch(path.stem)
            and (config := units.parse_config(read_text(path)))
        ]

    def render(self, job: Job) -> dict[str, str]:
        service, timer = self._locate_units(job.name)
        return {
            str(service): units.render_service(job, is_system=self._host.is_root),
            str(timer): units.render_timer(job),
        }

    def describe_side_effects(self) -> Iterator[str]:
        if self._needs_lingering():
            yield "Lingering will be enabled for your user, so that the timer runs after you log out."

    def run_verification(self, job: Job) -> str:
        """Run the verification as a temporary unit.

        Unlike `systemd-run`, this needs no session bus, and tests the quoting of the real unit.
        """
        self._start_manager()
        name = f"{job.name}-check"
        unit = self._runtime_directory / "systemd" / ("user" if self._scope else "system")
        unit /= f"{name}.service"
        output = self._runtime_directory / f"{name}.out"
        text = units.render_verification_service(job, output.name, is_system=self._host.is_root)
        try:
            write_text(output, "", 0o600)
            write_text(unit, text)
            self._systemctl("daemon-reload").require_success()
            result = self._systemctl("start", unit.name)
            if not (printed := read_text(output)):
                result.require_success()
            return printed
        finally:
            self._systemctl("stop", unit.name)  # it is still running after Ctrl-C
            self._systemctl("reset-failed", unit.name)
            delete_file(unit)
            delete_file(output)
            self._systemctl("daemon-reload")

    def install(self, job: Job) -> None:
        service, timer = self._locate_units(job.name)
        is_new = not os.path.lexists(timer)
        with write_tentatively({Path(path): text for path, text in self.render(job).items()}):
            try:
                # With full paths, systemd also finds the units if it has another XDG_CONFIG_HOME.
                self._systemctl("link", str(service)).require_success()
                self._systemctl("enable", str(timer)).require_success()
                self._systemctl("restart", timer.name).require_success()
                self._systemctl("is-active", timer.name).require_success()
            except SchedulerError:
                if is_new:
                    self.remove(job.name)  # also deletes the links that systemctl has created
                raise
        self._enable_lingering()

    def find_warnings(self) -> Iterator[str]:
        if self._needs_lingering():
            yield (
                "the timer stops when you log out, because lingering could not be enabled: "
                f"run `{self._format_lingering_command()}`"
            )

    def describe_log(self, job: Job) -> str:
        command = shlex.join(("journalctl", *self._scope, "-u", job.name))
        return f"To see its warnings and errors, run `{command}`."

    def remove(self, name: str) -> None:
        service, timer = self._locate_units(name)
        is_managed = self._is_manager_running()
        if is_managed:
            # The service is not stopped, so that a run in progress can finish.
            if self._systemctl("is-active", timer.name).code == 0:
                self._systemctl("stop", timer.name).require_success()
            self._systemctl("clean", "--what=state", timer.name)  # the time of the last run
            self._systemctl("reset-failed", service.name)
            self._systemctl("disable", timer.name, service.name)
        for path in (self._unit_directory / "timers.target.wants" / timer.name, service, timer):
            delete_file(path)
        if is_managed:
            self._systemctl("daemon-reload").require_success()

    def _locate_units(self, name: str) -> tuple[Path, Path]:
        """Return the files of a job's service and timer."""
        return self._unit_directory / f"{name}.service", self._unit_directory / f"{name}.timer"

    def _systemctl(self, *arguments: str) -> CommandResult:
        environment = {**os.environ, "LC_ALL": "C"}
        if self._scope:
            # After `su` or `sudo -u`, these variables are missing or belong to another user.
            environment["XDG_RUNTIME_DIR"] = str(self._runtime_directory)
            environment.pop("DBUS_SESSION_BUS_ADDRESS", None)
        return run_command(
            ("systemctl", *self._scope, *arguments),
            environment=environment,
            timeout=VERIFICATION_TIMEOUT_SECONDS + 30,
        )

    def _is_manager_running(self) -> bool:
        return is_systemd_running(self._host) and self._systemctl("show-environment").code == 0

    def _start_manager(self) -> None:
        """Make sure that the user's service manager runs. Without a login session, it may not."""
        if self._host.is_root or self._is_manager_running():
            return
        self._enable_lingering()
        deadline = self._clock.monotonic() + _MANAGER_START_SECONDS
        while not self._needs_lingering() and self._clock.monotonic() < deadline:
            if self._is_manager_running():
                return
            self._clock.sleep(0.2)
        command = (
            self._format_lingering_command()
            if self._needs_lingering()
            else f"sudo systemctl start user@{self._host.uid}.service"
        )
        raise SchedulerError(
            f"systemd runs no service manager for the user {self._host.user}: run `{command}`, "
            "and repeat this command"
        )

    def _needs_lingering(self) -> bool:
        marker = self._host.root / "var/lib/systemd/linger" / self._host.user
        return not self._host.is_root and not os.path.lexists(marker)

    def _enable_lingering(self) -> None:
        """Try to enable lingering. The system's policy may reserve that for administrators."""
        if self._needs_lingering():
            with suppress(SchedulerError):
                run_command(("loginctl", "--no-ask-password", "enable-linger", self._host.user))

    def _format_lingering_command(self) -> str:
        return shlex.join(("sudo", "loginctl", "enable-linger", self._host.user))
