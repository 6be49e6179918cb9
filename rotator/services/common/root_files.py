"""Finds the files through which another user could control a program that root runs."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

_TRUSTED_USERS = frozenset({0})
_TRUSTED_GROUPS = frozenset({0})
_MAX_LINKS = 40


def find_modifiable_part(path: Path) -> Path | None:
    """Return the file, or a directory on the way to it, that a user other than root can modify.

    The directory of each link on the way counts too. Parts that do not exist are skipped.
    """
    resolved = Path(os.path.realpath(path))
    directories = (parent for step in _follow_links(path) for parent in step.parents)
    return next(filter(_is_modifiable, (resolved, *resolved.parents, *directories)), None)


def find_modifiable_entry(directory: Path) -> Path | None:
    """Like `find_modifiable_part`, but also search everything below a directory."""
    entries = (
        Path(parent, name)
        for parent, directories, files in os.walk(directory)
        for name in (*directories, *files)
    )
    return find_modifiable_part(directory) or next(filter(_is_modifiable, entries), None)


def _follow_links(path: Path) -> Iterator[Path]:
    """Yield a path, and then each path that a chain of links leads through."""
    for _ in range(_MAX_LINKS):
        yield path
        try:
            path = path.parent / path.readlink()
        except OSError:
            return


def _is_modifiable(path: Path) -> bool:
    try:
        status = path.stat()
    except OSError:
        return False
    writers = stat.S_IWOTH | (stat.S_IWGRP if status.st_gid not in _TRUSTED_GROUPS else 0)
    # In a sticky directory, users can replace only their own entries.
    is_sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
    return status.st_uid not in _TRUSTED_USERS or bool(status.st_mode & writers and not is_sticky)
