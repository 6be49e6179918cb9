"""Stand-ins for `crontab`, `systemctl`, `loginctl` and `launchctl`, on a machine in a directory.

They keep their state in files below the machine's root, and start a job's command in this process.
The deployment tests run the real cron and systemd. launchd has only this stand-in, which follows
launchctl(1).
"""

import os
import plistlib
import shlex
import subprocess
from collections.abc import Sequence
from copy import replace
from pathlib import Path
from unittest import mock

import pytest

from rotator.adapters.scheduler import system
from rotator.adapters.scheduler.model import Host
from rotator.services.schedule import install, lookup
from tests.support.command_line import run_cli

PROGRAM = "/opt/tools/rotator"

Response = tuple[int, str, str]
"""An exit code, standard output and standard error."""

OK: Response = (0, "", "")


class FakeMachine:
    """A machine of the user `ada`, with a running cron daemon unless a test changes that."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = folder / "machine"
        self.home = self.root / "home/ada"
        self.home.mkdir(parents=True)
        self.host = Host("linux", "ada", 1000, self.home, self.root)
        self.program = install.Program((PROGRAM,))
        self.crontab: bytes | None = None
        self.calls: list[str] = []
        self.failures: dict[str, str] = {}
        """The error message of each command that starts with these words."""
        self.has_user_manager = True
        self.active_timers: set[str] = set()
        self.loaded_agents: dict[str, dict] = {}
        self.write("proc/1/comm", "init\n")
        self.write("proc/80/comm", "cron\n")
        self.write("bin/crontab", "").chmod(0o755)
        monkeypatch.setenv("HOME", str(self.home))
        monkeypatch.setenv("PATH", str(self.root / "bin"))
        monkeypatch.setattr(lookup, "detect_host", lambda: self.host)
        monkeypatch.setattr(install, "locate_program", lambda: self.program)
        monkeypatch.setattr(system, "subprocess", mock.Mock(wraps=subprocess, run=self._run))
        system.subprocess.TimeoutExpired = subprocess.TimeoutExpired

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def use(self, scheduler: str) -> None:
        """Make "systemd", "launchd" or "cron" the scheduler of this machine."""
        if scheduler == "systemd":
            (self.root / "run/systemd/system").mkdir(parents=True)
        elif scheduler == "launchd":
            self.host = replace(self.host, platform="darwin")

    def become_root(self) -> None:
        self.host = replace(self.host, user="root", uid=0)

    def entries(self) -> dict[str, str]:
        """Return the text of every unit, property list and crontab, by name."""
        files = (p for p in self.root.rglob("*") if p.suffix in (".service", ".timer", ".plist"))
        crontab = {"crontab": os.fsdecode(self.crontab)} if self.crontab else {}
        return {path.name: path.read_text() for path in files} | crontab

    def _run(self, command: Sequence[str], *, input: bytes, env: dict[str, str], **_: object):
        line = shlex.join(command)
        self.calls.append(line)
        errors = [error for start, error in self.failures.items() if line.startswith(start)]
        if errors:
            code, stdout, stderr = 1, "", errors[0]
        elif command[0] == "crontab":
            code, stdout, stderr = self._crontab(command[1], input)
        elif command[0] == "/bin/sh":
            code, stdout, stderr = 0, self.run_shell(command[2], env), ""
        else:
            words = [word for word in command[1:] if not word.startswith("--")]
            code, stdout, stderr = getattr(self, f"_{command[0]}")(*words)
        return subprocess.CompletedProcess(command, code, os.fsencode(stdout), stderr.encode())

    def run_shell(self, line: str, environment: dict[str, str]) -> str:
        """Run a crontab's command, which starts with one assignment."""
        assignment, *words = shlex.split(line)
        name, _, value = assignment.partition("=")
        return self._run_job(words, {**environment, name: value})

    def _run_job(self, words: Sequence[str], environment: dict[str, str] | None = None) -> str:
        """Run rotator with none of the test's variables, and return both of its streams."""
        assert words[0] == self.program.command[0]
        variables = environment or {"HOME": str(self.home), "PATH": "/usr/bin:/bin"}
        with mock.patch.dict(os.environ, variables, clear=True):
            return run_cli(*words[1:]).output

    def _crontab(self, argument: str, stdin: bytes) -> Response:
        if argument == "-":
            self.crontab = stdin
            return OK
        if self.crontab is None:
            return 1, "", "no crontab for ada\n"
        return 0, os.fsdecode(self.crontab), ""

    def _loginctl(self, verb: str, user: str) -> Response:
        assert verb == "enable-linger"
        self.write(f"var/lib/systemd/linger/{user}", "")
        self.has_user_manager = True
        return OK

    def _systemctl(self, verb: str, unit: str = "", *_: str) -> Response:
        if not self.has_user_manager:
            return 1, "", "Failed to connect to bus: No such file or directory\n"
        if verb == "start":
            (file,) = self.root.rglob(unit)
            settings = dict(line.partition("=")[::2] for line in file.read_text().splitlines())
            output = settings["StandardOutput"].replace("file:%t", str(file.parents[2]))
            Path(output).write_text(self._run_job(shlex.split(settings["ExecStart"])))
        elif verb == "restart":
            self.active_timers.add(unit)
        elif verb == "stop":
            self.active_timers.discard(unit)
        elif verb == "is-active" and unit not in self.active_timers:
            return 3, "inactive\n", ""
        return OK

    def _launchctl(self, verb: str, target: str, file: str = "") -> Response:
        domain = "system" if self.host.is_root else "gui/1000"
        assert target.startswith(domain)
        label = target.removeprefix(domain).removeprefix("/")
        if verb == "bootstrap":
            agent = plistlib.loads(Path(file).read_bytes())
            if agent["Label"] in self.loaded_agents:
                return 5, "", "Bootstrap failed: 5: Input/output error\n"
            self.loaded_agents[agent["Label"]] = agent
            if "StandardOutPath" in agent:
                Path(agent["StandardOutPath"]).write_text(self._run_job(agent["ProgramArguments"]))
        elif verb == "bootout":
            del self.loaded_agents[label]
        elif verb == "print" and label:
            if label not in self.loaded_agents:
                return 113, "", f'Could not find service "{label}" in domain\n'
            return 0, f"{target} = {{\n\tstate = not running\n\tlast exit code = 0\n}}\n", ""
        return OK
