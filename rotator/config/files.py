"""Reads files of which we do not know what they are."""

from __future__ import annotations

import errno
import os
import shlex
import stat
from contextlib import suppress
from pathlib import Path

MAX_SECRET_BYTES = 64 * 1024
"""The most bytes that a file with one secret may have."""


def read_regular_file(path: Path, most: int) -> bytes:
    """Return the content of a regular file.

    A pipe without a writer would block the program, and ``/dev/zero`` would fill its memory.

    Args:
        most: bytes that it may have.

    Raises:
        OSError: it is not a regular file, is longer, or cannot be read.
    """
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK
    with open(os.open(path, flags), "rb") as file:  # noqa: PTH123 - a descriptor has no path
        mode = os.fstat(file.fileno()).st_mode
        if stat.S_ISDIR(mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        if not stat.S_ISREG(mode):
            raise OSError(errno.EINVAL, "is a pipe or a device: name a regular file")
        content = file.read(most + 1)
    if len(content) > most:
        raise OSError(errno.EFBIG, f"is longer than {most} bytes")
    return content


def describe_read_error(path: Path, error: OSError) -> tuple[str, ...]:
    """Say why a file cannot be read, and in a second line what to type if only a right is missing."""
    told = f"cannot be read: {error.strerror or type(error).__name__}"
    if not isinstance(error, PermissionError):
        return (told,)
    user = os.geteuid()
    told += f" for user {user}"
    with suppress(OSError):  # its folder may be closed, too
        told += f"; it belongs to user {path.stat().st_uid}"
    account = "type the command as root, or with the account of the service"
    return told, f"{account}; if this is that account: `chown {user} {shlex.quote(str(path))}`"


def read_secret(path: Path) -> bytes:
    return read_regular_file(path, MAX_SECRET_BYTES)
