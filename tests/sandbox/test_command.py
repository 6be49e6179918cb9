"""`python -m sandbox` writes a configuration that is enough to try rotator."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

COMMAND = [sys.executable, "-m", "sandbox"]


@pytest.fixture
def served(tmp_path: Path) -> Iterator[str]:
    """What the command printed until it served."""
    process = subprocess.Popen(COMMAND, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    said = ""
    while "Serving" not in said:
        line = process.stdout.readline()
        assert line, said
        said += line
    yield said
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=240)
    assert process.returncode == 0


@pytest.mark.slow
def test_the_generated_configuration_is_enough_to_rotate_a_key(served: str) -> None:
    config = re.findall(r"export ROTATOR_CONFIG=(\S+)", served)[0]
    for words in (["check"], ["run", "--once"], ["rotate", "billing-api"]):
        done = subprocess.run(
            [sys.executable, "-m", "rotator", "--config", config, *words],
            capture_output=True,
            text=True,
            check=False,
            timeout=240,
        )
        assert done.returncode == 0, done.stdout + done.stderr
    assert " -> " in done.stdout


def test_additions_to_the_generated_configuration_survive_a_restart(
    served: str, tmp_path: Path
) -> None:
    config = Path(re.findall(r"export ROTATOR_CONFIG=(\S+)", served)[0])
    mine = '\n[[target]]\nname = "mine"\nsecret = "secret/mine"\nfield = "KEY"\n'
    before = config.read_text()
    config.write_text(before + mine)
    with subprocess.Popen(COMMAND, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as again:
        assert again.stdout is not None
        while "Serving" not in again.stdout.readline():
            pass
        again.send_signal(signal.SIGINT)
    assert config.read_text().endswith(mine)
    assert config.read_text() != before + mine, "the ports are others"


def test_an_occupied_port_is_reported_in_one_line(served: str) -> None:
    port = re.findall(r":(\d+)/", served)[0]
    second = subprocess.run(
        [*COMMAND, "--openrouter-port", port],
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert second.returncode == 1
    assert second.stderr == f"Error: cannot listen on port {port}: Address already in use\n"
