"""Restart commands that find their application by a pattern, or stay in the foreground."""

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from rotator.adapters.hooks import shell
from rotator.core.target import HookEvent
from rotator.errors import TransientError
from rotator.secret import Secret
from tests.support.hook_builder import build_hook, with_settings
from tests.support.stand import eventually

KEY = Secret(f"sk-or-v1-{'5e' * 32}")
START = "sh -c 'echo $$ >> pids; exec sleep 600'"
PS = """#!/bin/sh
for process in /proc/[0-9]*; do
  printf '%6s ' "${process#/proc/}"; tr '\\0' ' ' < "$process/cmdline"; echo
done
"""


def is_running(pid):
    with suppress(OSError):
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # A zombie has no arguments.
    return False


class Application:
    """A directory whose file `pids` lists the processes that restarts have left in the foreground."""

    def __init__(self, directory):
        self.directory = directory
        directory.mkdir()
        (directory / "pids").touch()

    def list_pids(self):
        return list(map(int, (self.directory / "pids").read_text().split()))

    def list_running(self):
        return list(filter(is_running, self.list_pids()))

    def monotonic(self):
        """As the hook's clock, pass the timeout once the command has started another process."""
        self.readings += 1
        return 3600 * self.readings * (len(self.list_pids()) > self.started)

    def sleep(self, _):
        eventually(lambda: not self.list_running(), "the earlier attempt has ended")

    def restart(self, script, program=("sh", "-c"), file="keys/bot.env", **settings):
        """Run a hook, and return its error or ""."""
        self.readings = 0
        self.started = len(self.list_pids())
        hook = build_hook(HookEvent.PUBLISHED, ("bot",), 60, (*program, script), clock=self)
        try:
            with_settings(hook, directory=self.directory, **settings).run({"file": file}, KEY)
        except TransientError as error:
            return str(error)
        return ""


@pytest.fixture
def bot(tmp_path):
    yield Application(tmp_path / "bot")
    for file in tmp_path.glob("*/pids"):
        for pid in filter(is_running, file.read_text().split()):
            os.kill(int(pid), signal.SIGKILL)


@pytest.fixture(params=["Linux", "macOS"])
def _system(request, tmp_path, monkeypatch):
    ps = tmp_path / "ps"
    monkeypatch.setattr(shell, "_PS", ps)
    if request.param == "macOS":
        monkeypatch.setattr(shell, "_PROCESSES", tmp_path / "absent")
        ps.write_text(PS)
        ps.chmod(0o700)


@pytest.mark.parametrize("program", [("sh", "-c"), ("/bin/bash", "-ec")])
@pytest.mark.parametrize("targets", [("bot",), ("*",)])
def test_a_pattern_in_a_script_does_not_match_its_own_shell(bot, program, targets):
    script = "! grep -q bot.py /proc/$$/cmdline /proc/$PPID/cmdline"
    assert not bot.restart(script, program, targets=targets)


@pytest.mark.parametrize("ending", ["exit 7", "exec sh -c 'exit 7'", "set -e; (exit 7); exit 0"])
def test_a_script_sees_an_ordinary_shell(bot, ending):
    script = f"# a comment\necho \"$0 $#\" 'a $b' > seen; env >> seen\n{ending}"
    assert bot.restart(script).endswith("exit code 7")
    seen = (bot.directory / "seen").read_text()
    assert seen.startswith("sh 0 a $b\n")
    assert "a comment" not in seen


@pytest.mark.usefixtures("_system")
@pytest.mark.parametrize("start", [START, f"exec {START}"])
def test_a_restart_in_the_foreground_fails_and_only_its_latest_process_remains(bot, start):
    script = f"test -e fixed || {start}"
    for _ in range(2):
        error = bot.restart(script)
        eventually(lambda: bot.list_running() == bot.list_pids()[-1:], "only the latest process")
        assert "`> app.log 2>&1 &`" in error
        assert int(re.search(r"process group (\d+)", error)[1]) == os.getpgid(bot.list_pids()[-1])
    (bot.directory / "fixed").touch()
    assert not bot.restart(script)
    eventually(lambda: not bot.list_running(), "no process outlasts a successful retry")


def test_a_retry_that_finds_the_application_running_does_not_leave_it_dead(bot):
    script = f'grep -qs sleep "/proc/$(tail -n 1 pids)/cmdline" || {START}'
    assert all("timed out" in bot.restart(script) for _ in range(2))
    assert bot.list_running() == bot.list_pids()[1:] != []


def test_a_retry_finds_the_application_that_it_must_stop(bot):
    script = f'for pid in $(tail -n 1 pids); do kill "$pid" || exit; done; {START}'
    assert all("timed out" in bot.restart(script) for _ in range(2))
    eventually(lambda: bot.list_running() == bot.list_pids()[1:], "only the second process")


def test_a_retry_that_fails_leaves_the_application_running(bot):
    script = f"test -e broken && exit 3; {START}"
    bot.restart(script)
    (bot.directory / "broken").touch()
    error = bot.restart(script)
    (pid,) = bot.list_running()
    assert (
        f"exit code 3, and an earlier attempt still runs as process group {os.getpgid(pid)}"
        in error
    )


def test_a_restart_kills_no_process_of_another_application(bot, tmp_path, monkeypatch):
    bot.restart(START)
    monkeypatch.setattr(os, "killpg", lambda *_: pytest.fail("a process was killed"))
    assert "timed out" in Application(tmp_path / "other").restart(START)
    assert "timed out" in bot.restart(START, file="another-installation/bot.env")


def test_a_restart_kills_no_process_that_it_has_put_in_the_background(bot, monkeypatch):
    os.mkfifo(gate := bot.directory / "gate")
    monkeypatch.setattr(os, "killpg", lambda *_: pytest.fail("a process was killed"))
    # The subshell has the shell's arguments.
    assert not bot.restart("(read -r line < gate) &")
    gate.write_text("\n")


@pytest.mark.parametrize(
    "settings", [{"push": True}, {"targets": ("customers/*",)}, {"on": "before_disable"}]
)
def test_other_hooks_are_killed_at_the_timeout(bot, settings):
    assert bot.restart(START, **settings).endswith("timed out after 60 s")
    eventually(lambda: not bot.list_running(), "the command is killed")


def test_a_restart_that_no_retry_could_find_is_killed(bot, tmp_path, monkeypatch):
    monkeypatch.setattr(shell, "_PROCESSES", tmp_path / "absent")
    monkeypatch.setattr(shell, "_PS", tmp_path / "absent")
    assert bot.restart(START).endswith("timed out after 60 s")
    eventually(lambda: not bot.list_running(), "the command is killed")
