"""Bounded, non-blocking reads of user-supplied paths, which may name any kind of file."""

from __future__ import annotations

import errno
import os
import shlex
import stat
from contextlib import suppress
from pathlib import Path

MAX_SECRET_BYTES = 64 * 1024
"""The maximum size of a file that contains one secret."""


def read_regular_file(path: Path, max_bytes: int) -> bytes:
    """Return the content of a regular file of at most `max_bytes` bytes.

    Other kinds of file are rejected, because a pipe without a writer would block the process and
    ``/dev/zero`` would exhaust its memory.

    Raises:
        OSError: the path is not a regular file, or the file is too large or unreadable.
    """
    # O_NONBLOCK keeps the open of a pipe from blocking. The type is checked on the open
    # descriptor, so the path cannot be swapped between the check and the read.
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK
    with open(os.open(path, flags), "rb") as file:  # noqa: PTH123 - a descriptor has no path
        mode = os.fstat(file.fileno()).st_mode
        if stat.S_ISDIR(mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        if not stat.S_ISREG(mode):
            raise OSError(errno.EINVAL, "is a pipe or a device: use a regular file")
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise OSError(errno.EFBIG, f"is larger than {max_bytes} bytes")
    return content


def describe_read_error(path: Path, error: OSError) -> tuple[str, ...]:
    """Return why a file is unreadable and, for a permission error, a second line with the fix."""
    reason = f"cannot be read: {error.strerror or type(error).__name__}"
    if not isinstance(error, PermissionError):
        return (reason,)
    uid = os.geteuid()
    reason += f" for user {uid}"
    with suppress(OSError):  # The parent directory may be inaccessible too.
        reason += f"; it belongs to user {path.stat().st_uid}"
    advice = "run the command as root or as the service account"
    return (
        reason,
        f"{advice}; if you already are the service account: `chown {uid} {shlex.quote(str(path))}`",
    )


def read_secret(path: Path) -> bytes:
    """Return the content of a secret file. Raises `OSError` like `read_regular_file`."""
    return read_regular_file(path, MAX_SECRET_BYTES)
