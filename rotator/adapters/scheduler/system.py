"""Runs the schedulers' commands and edits their files. Failures become `SchedulerError`."""

import os
import shlex
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from rotator.adapters.scheduler.model import SchedulerError
from rotator.network.sanitize import sanitize_message
from rotator.regular_files import write_atomically
from rotator.structs import Frozen

_COMMAND_TIMEOUT_SECONDS = 60


class CommandResult(Frozen):
    """A finished command. Its output is decoded without loss, whatever the encoding."""

    command: Sequence[str]
    code: int
    stdout: str
    stderr: str

    def require_success(self) -> CommandResult:
        """Return this result, or raise `SchedulerError` with the command's own explanation."""
        if self.code != 0:
            cause = sanitize_message(" ".join(self.stderr.split())) or f"exit code {self.code}"
            raise SchedulerError(f"`{shlex.join(self.command)}` failed: {cause}")
        return self


def run_command(
    command: Sequence[str],
    *,
    stdin: str = "",
    environment: Mapping[str, str] | None = None,
    directory: Path | None = None,
    timeout: float = _COMMAND_TIMEOUT_SECONDS,
) -> CommandResult:
    """Run a command without a shell. By default its messages are in English, to be recognizable."""
    try:
        process = subprocess.run(
            command,
            input=os.fsencode(stdin),
            capture_output=True,
            env={**os.environ, "LC_ALL": "C"} if environment is None else environment,
            cwd=directory,
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise SchedulerError(f"{command[0]} did not finish within {timeout:.0f} s") from None
    except OSError as error:
        raise SchedulerError(f"cannot run {command[0]}: {error.strerror}") from None
    return CommandResult(
        command, process.returncode, os.fsdecode(process.stdout), os.fsdecode(process.stderr)
    )


def read_text(path: Path) -> str:
    """Return a file's text, or "" if it is not a readable regular file."""
    try:
        return os.fsdecode(path.read_bytes()) if path.is_file() else ""
    except OSError:
        return ""


def list_directory(directory: Path) -> list[Path]:
    """Return a directory's entries in order, or none if it cannot be read."""
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []


def write_text(path: Path, text: str, mode: int = 0o644) -> None:
    """Replace a file atomically, so that a scheduler never reads half of it."""
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        with write_atomically(path, mode) as staged:
            staged.write(os.fsencode(text))
    except OSError as error:
        raise SchedulerError(f"cannot write {path}: {error.strerror}") from None


def delete_file(path: Path) -> None:
    """Delete a file if it exists."""
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise SchedulerError(f"cannot delete {path}: {error.strerror}") from None


@contextmanager
def write_tentatively(texts: Mapping[Path, str]) -> Iterator[None]:
    """Write files, and put back what was there before if the block fails."""
    previous_texts = {path: read_text(path) for path in texts}
    try:
        for path, text in texts.items():
            write_text(path, text)
        yield
    except BaseException:
        for path, text in previous_texts.items():
            with suppress(SchedulerError):  # the original error is the one to report
                if text:
                    write_text(path, text)
                else:
                    delete_file(path)
        raise
