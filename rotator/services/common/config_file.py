"""Reads, locks and replaces the configuration file, which keeps its links, owner and mode."""

import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from rotator.config import Config, parse, toml_edit
from rotator.config.load import MAX_CONFIG_BYTES
from rotator.config.secrets import describe_read_error
from rotator.config.toml_difference import Step, list_edit_steps
from rotator.errors import ConfigurationError, Problem
from rotator.regular_files import read_regular_file, write_atomically
from rotator.services.common.errors import ChangeRefusedError
from rotator.structs import Frozen

_BYTE_ORDER_MARK = "\ufeff"


def read_config(file: Path) -> tuple[Config, str] | None:
    """Return a configuration and its text without a byte order mark, or None if there is no file.

    Raises:
        ConfigurationError: the file is unreadable or invalid.
    """
    try:
        content = read_regular_file(file, MAX_CONFIG_BYTES)
    except FileNotFoundError:
        return None
    except OSError as error:
        cause, advice = describe_read_error(file, error)
        raise ChangeRefusedError(f"{file}: {cause}", *filter(None, [advice])) from None
    return parse(content, file), content.decode("utf-8-sig")


class ManualEdit(Frozen):
    """An edit that the operator must make, because this user cannot replace the configuration.

    Attributes:
        cause: why the file cannot be changed.
        needs_repeat: whether the command has work on keys left, which it does after the edit.
    """

    cause: str
    steps: tuple[Step, ...]
    needs_repeat: bool


def find_manual_edit(
    file: Path, text: str, edited: str, *, needs_repeat: bool
) -> ManualEdit | None:
    """Return the edit for the operator, or None if there is none or this user can write it."""
    if edited == text or (obstacle := find_write_obstacle(file)) is None:
        return None
    return ManualEdit(obstacle.cause, list_edit_steps(text, edited), needs_repeat)


def ensure_replaceable(file: Path) -> None:
    """Raise `ChangeRefusedError` if this user cannot replace an existing file and keep its owner."""
    if obstacle := find_write_obstacle(file):
        raise ChangeRefusedError(f"{obstacle.cause}: {obstacle.advice}")


def find_write_obstacle(file: Path) -> Problem | None:
    """Return why this user cannot replace an existing file and keep its owner, or None."""
    real = _follow_link(file)
    for path in (real, real.parent):
        if not os.access(path, os.W_OK):
            return Problem(
                f"cannot change {file}, because user {os.geteuid()} may not write to {path}",
                "make it writable, or run the command as its owner",
            )
    if os.geteuid() not in {0, owner := real.stat().st_uid}:
        return Problem(
            f"cannot change {file}, because it belongs to user {owner}",
            "run the command as that user",
        )
    return None


@contextmanager
def lock_config(file: Path, report: Callable[[str], None]) -> Iterator[None]:
    """Keep other commands from changing the file during the block. Creates its directory.

    The lock is on the directory, because the file may not exist yet, and is replaced by a rename.
    """
    folder = _follow_link(file).parent
    try:
        for path in (folder.parent, folder):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise ChangeRefusedError(
            f"cannot use {folder}: {error.strerror}; choose another file with --config"
        ) from None
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            report("waiting for another command that changes the configuration")
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def write_config(file: Path, text: str, previous: str | None) -> None:
    """Replace the file atomically, or create it for this user only.

    Args:
        previous: the text on which `text` is based, or None if there was no file.

    Raises:
        OSError: the file cannot be written, or was edited in the meantime. It is unchanged.
    """
    real = _follow_link(file)
    with write_atomically(real) as staged:
        current = real.read_bytes().decode(errors="replace") if real.exists() else None
        if (current and current.removeprefix(_BYTE_ORDER_MARK)) != previous:
            raise OSError(0, "another program has changed it")
        if current is not None:
            status = real.stat()
            os.fchown(staged.fileno(), status.st_uid, status.st_gid)
            shutil.copystat(real, staged.name)  # also copies the ACL
            text = _BYTE_ORDER_MARK * current.startswith(_BYTE_ORDER_MARK) + text
        staged.write(text.encode())


def _follow_link(file: Path) -> Path:
    """Return the file that a path leads to. A link to a deleted file is itself replaced."""
    return Path(os.path.realpath(file)) if file.exists() else file


@contextmanager
def refuse_uneditable(config: Config) -> Iterator[None]:
    """Raise `ChangeRefusedError` if the block cannot edit the configuration's text."""
    try:
        yield
    except toml_edit.TomlEditError as error:
        raise ChangeRefusedError(f"{config.source}: {error.summary}") from None


def parse_edited(config: Config, text: str) -> Config:
    """Return the configuration that an edited text gives, or raise `ChangeRefusedError`."""
    try:
        return parse(text.encode(), config.source)
    except ConfigurationError as error:
        raise ChangeRefusedError(
            f"cannot edit {config.source}, because the result would be invalid: {error.problems[0]}"
        ) from None
