"""Reads the files that contain secrets, and explains why a file cannot be read."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from pathlib import Path

from rotator.regular_files import read_regular_file

MAX_SECRET_BYTES = 64 * 1024
"""The maximum size of a file that contains one secret."""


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
