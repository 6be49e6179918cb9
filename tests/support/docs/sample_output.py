"""Record what commands print on a terminal, and keep it in the marked blocks of a page."""

import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.paths import ROOT

_BLOCK = re.compile(r"(?<=<!-- output: )([\w-]+) -->\n(.*?)(?=<!-- /output -->)", re.DOTALL)
_CONFIRMATION = re.compile(rb"\[y/N\]:? $")
_MAX_SILENCE_SECONDS = 180


def run_on_terminal(
    command: Sequence[str],
    directory: Path,
    environment: Mapping[str, str],
    *,
    code: int = 0,
    interrupt_at: str | None = None,
) -> str:
    """Run a command on an 80-column terminal, and return the text that remains on the screen.

    Each confirmation is answered with yes. Once the output contains `interrupt_at`, the command
    gets SIGINT, as from Ctrl-C. It must exit with `code`.
    """
    controller, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
    with subprocess.Popen(command, cwd=directory, env=environment, **streams) as process:
        os.close(terminal)
        output = b""
        try:
            while chunk := _read(controller, output):
                output += chunk
                if _CONFIRMATION.search(output):
                    os.write(controller, b"y\n")
                if interrupt_at and interrupt_at.encode() in output:
                    interrupt_at = None
                    process.send_signal(signal.SIGINT)
        except BaseException:
            process.kill()
            raise
        finally:
            os.close(controller)
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", output.decode())
    # A progress message is overwritten after a carriage return.
    text = "\n".join(line.rpartition("\r")[2].rstrip() for line in text.split("\r\n"))
    assert process.returncode == code, f"{command} exited with {process.returncode}:\n{text}"
    return text.strip("\n")


def _read(controller: int, so_far: bytes) -> bytes:
    """Return the terminal's next output, or nothing once the command has closed the terminal."""
    ready, _, _ = select.select([controller], [], [], _MAX_SILENCE_SECONDS)
    assert ready, f"the command has stalled after this output:\n{so_far.decode()}"
    with suppress(OSError):  # Linux reports a closed terminal as an error.
        return os.read(controller, 4096)
    return b""


def hide_home(output: str, home: Path) -> str:
    """Write a temporary home directory as ``~``. Fails if another local path remains."""
    output = output.replace(str(home), "~")
    assert home.name not in output, f"the output contains a local path:\n{output}"
    assert str(ROOT) not in output, f"the output contains a local path:\n{output}"
    return output


def read_sample_output(page: Path) -> dict[str, str]:
    """Return the blocks below a page's ``<!-- output: NAME -->`` markers, by name."""
    return dict(_BLOCK.findall(page.read_text(encoding="utf-8")))


def write_sample_output(page: Path, name: str, block: str) -> None:
    marker = f"<!-- output: {name} -->"
    pattern = re.compile(rf"{marker}\n.*?(?=<!-- /output -->)", re.DOTALL)
    text, count = pattern.subn(lambda _: f"{marker}\n{block}", page.read_text(encoding="utf-8"))
    if count != 1:
        sys.exit(f"{page.name} must have exactly one {marker} block")
    page.write_text(text, encoding="utf-8")
    print(f"wrote the {name} sample in {page.name}")
