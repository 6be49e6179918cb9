"""Schedules a job with launchd: an agent, or a daemon for root, who has no login session."""

import re
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from rotator.adapters.scheduler import property_list
from rotator.adapters.scheduler.model import (
    JOB_NAME_PATTERN,
    VERIFICATION_TIMEOUT_SECONDS,
    Host,
    InstalledSchedule,
    Job,
    SchedulerError,
)
from rotator.adapters.scheduler.property_list import LABEL_PREFIX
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

_UNLOAD_SECONDS = 60

_HAS_ENDED = re.compile(r"last exit code = \d|last terminating signal = |last exit reason = ")
"""Matches the output of `launchctl print` for a job that has run and ended."""


class LaunchdScheduler:
    """Implements `Scheduler` with a property list."""

    def __init__(self, host: Host, clock: Clock) -> None:
        self._host = host
        self._clock = clock
        library = (host.root if host.is_root else host.home) / "Library"
        self._directory = library / ("LaunchDaemons" if host.is_root else "LaunchAgents")
        self._log = library / "Logs/rotator.log"
        self._domain = "system" if host.is_root else f"gui/{host.uid}"

    def list_schedules(self) -> list[InstalledSchedule]:
        return [
            InstalledSchedule(name, config, f"the launchd job {path}")
            for path in list_directory(self._directory)
            if JOB_NAME_PATTERN.fullmatch(name := path.stem.removeprefix(LABEL_PREFIX))
            and path == self._locate(name)
            and (config := property_list.parse_config(read_text(path)))
        ]

    def render(self, job: Job) -> dict[str, str]:
        return {str(self._locate(job.name)): property_list.render_agent(job, self._log)}

    def describe_side_effects(self) -> Iterator[str]:
        yield "launchd will start the first run immediately."

    def run_verification(self, job: Job) -> str:
        """Run the verification as a temporary job.

        macOS denies a job some directories that a terminal may read, such as ``~/Documents``, so
        imitating launchd's variables would not be enough.
        """
        if _launchctl("print", self._domain).code != 0:
            raise SchedulerError(
                f"launchd has no login session of the user {self._host.user}: log in on the "
                "Mac's screen, and repeat this command"
            )
        label = f"{LABEL_PREFIX}{job.name}-check"
        with tempfile.TemporaryDirectory(prefix="rotator-") as directory:
            agent = Path(directory, f"{label}.plist")
            output = Path(directory, "output")
            write_text(agent, property_list.render_verification_agent(job, label, output))
            try:
                self._load(label, agent)
                self._wait_until(
                    lambda: _HAS_ENDED.search(self._print(label).stdout) is not None,
                    VERIFICATION_TIMEOUT_SECONDS,
                    f"finish {label}",
                )
                return read_text(output)
            finally:
                self._unload(label)

    def install(self, job: Job) -> None:
        label = LABEL_PREFIX + job.name
        agent = self._locate(job.name)
        if not self._log.exists():
            write_text(self._log, "", 0o600)
        _launchctl("enable", f"{self._domain}/{label}").require_success()
        try:
            with write_tentatively({agent: self.render(job)[str(agent)]}):
                self._load(label, agent)
        except SchedulerError:
            if agent.exists():  # the earlier version is back, but it was unloaded
                _launchctl("bootstrap", self._domain, str(agent))
            raise

    def find_warnings(self) -> Iterator[str]:
        yield from ()

    def describe_log(self, job: Job) -> str:
        del job
        condition = "" if self._host.is_root else "It runs while you are logged in. "
        return f"{condition}Its warnings and errors go to {self._log}."

    def remove(self, name: str) -> None:
        self._unload(LABEL_PREFIX + name)
        delete_file(self._locate(name))

    def _locate(self, name: str) -> Path:
        return self._directory / f"{LABEL_PREFIX}{name}.plist"

    def _print(self, label: str) -> CommandResult:
        """Return the state of a job. The command fails if the job is not loaded."""
        return _launchctl("print", f"{self._domain}/{label}")

    def _load(self, label: str, agent: Path) -> None:
        """Load a job. launchd does not read the file of a job that is loaded already."""
        self._unload(label)
        _launchctl("bootstrap", self._domain, str(agent)).require_success()
        self._print(label).require_success()

    def _unload(self, label: str) -> None:
        """Unload a job if it is loaded. `bootout` can return before a running job has ended."""
        if self._print(label).code == 0:
            _launchctl("bootout", f"{self._domain}/{label}")
            self._wait_until(
                lambda: self._print(label).code != 0, _UNLOAD_SECONDS, f"unload {label}"
            )

    def _wait_until(self, is_done: Callable[[], bool], seconds: float, task: str) -> None:
        deadline = self._clock.monotonic() + seconds
        while not is_done():
            if self._clock.monotonic() > deadline:
                raise SchedulerError(f"launchd did not {task} within {seconds:.0f} s")
            self._clock.sleep(0.2)


def _launchctl(*arguments: str) -> CommandResult:
    return run_command(("launchctl", *arguments))
