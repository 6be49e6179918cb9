"""Removes the temporary copies of the store that killed processes have left.

A process locks its copy before it writes any content, and the kernel releases that lock when the
process dies. So a copy is abandoned if it has content but no lock.
"""

import fcntl
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def mark_in_use(descriptor: int) -> Iterator[None]:
    """Lock a still empty file or directory during the block. Takes over the descriptor."""
    try:
        with suppress(OSError):  # On a file system without locks, nothing is removed either.
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def remove_abandoned_copies(own_copy: Path, pattern: str) -> None:
    """Remove the abandoned copies beside `own_copy` that match a glob pattern, if possible."""
    for path in set(own_copy.parent.glob(pattern)) - {own_copy}:
        with suppress(OSError):
            _remove_unless_locked(path)


def _remove_unless_locked(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        status = os.fstat(descriptor)
        is_directory = stat.S_ISDIR(status.st_mode)
        if is_directory and status.st_uid != os.geteuid():
            return  # Any user can give a directory in /tmp such a name, whatever it contains.
        if any(path.iterdir()) if is_directory else status.st_size:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if is_directory:
                shutil.rmtree(path)
            else:
                path.unlink()
    finally:
        os.close(descriptor)
