"""Run a program, and show its output if it fails."""

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.paths import ROOT


def run_program(
    arguments: Sequence[str | Path],
    *,
    check: bool = True,
    stdin: str = "",
    cwd: Path = ROOT,
    environment: Mapping[str, str] | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a command. With `check`, a failure raises an `AssertionError` with its output."""
    result = subprocess.run(
        arguments,
        check=False,
        capture_output=True,
        text=True,
        input=stdin,
        cwd=cwd,
        env=environment,
    )
    if check and result.returncode != 0:
        command = " ".join(map(str, arguments))
        raise AssertionError(f"{command}: {result.returncode}\n{result.stdout}\n{result.stderr}")
    return result
