"""With the audit trail on standard output, a command writes into its daemon's log."""

import json
import os
import pty
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from rotator.cli.common.daemon_stdout import open_daemon_stdout, parse_daemon_config_path
from rotator.cli.config_lookup import DEFAULT_CONFIG_PATH
from rotator.sandbox.vault import VaultError
from tests.support.paths import EXECUTABLE
from tests.support.samples.audit_events import verify_contents
from tests.support.stand import Stand, eventually

OWN_STDOUT_WARNING = "writing audit events to this command's standard output"


@pytest.fixture
def stand(stand: Stand) -> Stand:
    stand.write(audit="-")
    return stand


def events(output: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in output.splitlines() if line.startswith('{"ts"')]


def started(output: str) -> list[str]:
    """Return the mode of each `process.start` event in the output."""
    return [event["mode"] for event in events(output) if event["event"] == "process.start"]


@pytest.fixture(autouse=True)
def _real_processes(stand: Stand) -> None:
    """A command finds its daemon by the command line in /proc, which a forked process lacks."""
    stand.fork = False


def serves(stand: Stand) -> bool:
    try:
        return bool(stand.value())
    except VaultError:
        return False


@pytest.mark.slow
def test_a_commands_events_are_in_the_log_of_its_daemon(stand: Stand) -> None:
    daemon = stand.start("run")
    eventually(lambda: serves(stand), "the first key")
    elsewhere = stand.folder / "elsewhere.toml"
    elsewhere.write_text(stand.path.read_text())

    beside = stand.run("rotate", "billing-api", "--json")
    held = stand.run("hold", "billing-api", "--why", "a test")
    alone = stand.run("--config", str(elsewhere), "release", "billing-api")

    daemon.terminate()
    log, _ = daemon.communicate(timeout=240)
    assert [result.returncode for result in (beside, held, alone)] == [0, 0, 0]
    assert [len(result.stdout.splitlines()) for result in (beside, held)] == [1, 1]
    assert set(map(type, map(json.loads, alone.stdout.splitlines()))) == {dict}
    assert OWN_STDOUT_WARNING not in beside.stderr + held.stderr
    assert OWN_STDOUT_WARNING in alone.stderr
    assert started(log)[0] == "run"
    assert {"rotate", "hold"} <= {event.get("command") for event in events(log)}
    assert verify_contents(log.encode(), recording=True).problems == ()


@pytest.mark.parametrize(
    ("command", "path"),
    [
        ("python rotator run", DEFAULT_CONFIG_PATH),
        ("python /venv/bin/rotator --config a.toml --log-level debug run", "a.toml"),
        ("python -m rotator --log-level=debug --config=a.toml run", "a.toml"),
        ("python rotator run --config a.toml", "a.toml"),
        ("python rotator run --once", None),
        ("python rotator --config run rotate", None),
        ("python rotator --config a.toml", None),
        ("python rotator --config", None),
        ("python supervisor.py rotator run", None),
        ("rotator", None),
        ("", None),
    ],
)
def test_only_a_daemon_command_line_is_recognized_as_a_daemon(
    command: str, path: str | None
) -> None:
    assert parse_daemon_config_path(command.split(), {}) == path
    variable = {"ROTATOR_CONFIG": "b.toml"}
    expected = "b.toml" if path == DEFAULT_CONFIG_PATH else path
    assert parse_daemon_config_path(command.split(), variable) == expected


@pytest.mark.slow
def test_a_daemon_on_a_terminal_is_found_and_one_with_a_file_is_not(stand: Stand) -> None:
    @contextmanager
    def daemon(output: int) -> Iterator[None]:
        entry = [str(EXECUTABLE), "run"]
        variables = {"PATH": os.environ["PATH"], "ROTATOR_CONFIG": "rotator.toml"}
        with subprocess.Popen(
            entry,
            env=stand.environment | variables,
            cwd=stand.folder,
            stdout=output,
            stderr=subprocess.DEVNULL,
        ) as process:
            try:
                yield
            finally:
                process.terminate()

    with (stand.folder / "log").open("wb") as file, daemon(file.fileno()):
        eventually(lambda: serves(stand), "the first key")
        assert open_daemon_stdout(stand.path) is None
    terminal, end = pty.openpty()
    # Immediately after its start, a process has no command line yet.
    open_stdout = partial(open_daemon_stdout, stand.path)
    with daemon(end), eventually(open_stdout, "a daemon on a terminal") as stream:
        assert os.path.sameopenfile(stream.fileno(), end)
    os.close(terminal)
    os.close(end)
