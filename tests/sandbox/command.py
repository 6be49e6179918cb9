"""Runs `rotator sandbox`, and the commands that it tells the user to paste."""

import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def serving(
    command: Sequence[str | Path], folder: Path, env: dict[str, str] | None = None
) -> Iterator[str]:
    """Run the sandbox in `folder`, and yield what it printed before it began to serve."""
    process = subprocess.Popen(command, cwd=folder, env=env, stdout=subprocess.PIPE, text=True)
    try:
        output = ""
        while "Serving" not in output:
            line = process.stdout.readline()
            assert line, output
            output += line
        yield output
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=240)
    assert process.returncode == 0


def run_printed_commands(output: str, heading: str, folder: Path, env: dict[str, str]) -> str:
    """Run the paragraph of `output` that starts with `heading` in a shell, and return its output."""
    (paragraph,) = (text for text in output.split("\n\n") if text.startswith(heading))
    result = subprocess.run(
        ["sh", "-ec", paragraph.partition("\n")[2]],
        cwd=folder,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
