"""Finds paths in the store that too many users can read, or that the store's owner cannot."""

import os
import pwd
import shlex
import stat
from pathlib import Path
from typing import NamedTuple

from rotator.adapters.embedded.database import DATABASE_FILES, DATABASE_NAME
from rotator.adapters.embedded.files import ACL_ATTRIBUTE


class PermissionProblem(NamedTuple):
    """A wrong mode or owner, and the shell command that corrects it."""

    detail: str
    command: str


def inspect_directory(directory: Path) -> PermissionProblem | None:
    """Return a problem if every user can list the directory.

    Permission to traverse it is not reported, because an application needs that to open its file.
    """
    if not _read_mode(directory) & stat.S_IROTH:
        return None
    detail = f"every user of this machine can read the store's directory {directory}"
    return PermissionProblem(detail, shlex.join(("chmod", "o-rw", str(directory))))


def inspect_database(directory: Path) -> PermissionProblem | None:
    """Return a problem if users other than its owner can read or change the database."""
    paths = (directory / name for name in DATABASE_FILES)
    exposed = [str(path) for path in paths if _read_mode(path) & (stat.S_IRWXG | stat.S_IRWXO)]
    if not exposed:
        return None
    detail = f"other users can access {exposed[0]}, which contains every key"
    # A pattern, because the log and its index may be gone by the time that the command is run.
    return PermissionProblem(detail, f"chmod 600 {shlex.quote(str(directory / DATABASE_NAME))}*")


def inspect_file_mode(file: Path) -> PermissionProblem | None:
    """Return a problem if a secret's file is open to every user. A group may read it."""
    if not _read_mode(file) & (stat.S_IROTH | stat.S_IWOTH):
        return None
    detail = f"the mode of {file} gives every user of this machine access to its key"
    return PermissionProblem(detail, shlex.join(("chmod", "o-rw", str(file))))


def inspect_owner(directory: Path, file: Path) -> PermissionProblem | None:
    """Return a problem if root owns a file, or a directory above it, in another user's store.

    That happens when an operator creates or restores the file with `sudo`.
    """
    for path in (file, *(parent for parent in file.parents if directory in parent.parents)):
        try:
            if path.lstat().st_uid != 0 or directory.stat().st_uid == 0:
                continue
        except OSError:
            continue
        detail = f"{path} belongs to root, so the store's owner may not be able to use it"
        return PermissionProblem(
            detail, shlex.join(("chown", f"--reference={directory}", str(path)))
        )
    return None


def inspect_foreign_owner(file: Path) -> PermissionProblem | None:
    """Return a problem if a rotation by this user would take a file away from its owner.

    Only root can keep the owner. `inspect_owner` reports a file of root's.
    """
    try:
        owner = file.lstat().st_uid
    except OSError:
        return None
    if os.geteuid() in (0, owner) or owner == 0:
        return None
    detail = (
        f"{file} belongs to user {owner}, and this user cannot keep that owner in a rotation, so "
        "the application needs access through the file's group"
    )
    # The group is left alone, because it may be what gives the application access.
    return PermissionProblem(detail, shlex.join(("chown", str(os.geteuid()), str(file))))


def is_readable_without_ownership(file: Path) -> bool:
    """Return whether a file's owner may still be able to read the file as a non-owner.

    An ACL may suffice, and so may the groups of a user without an account, such as a container's.
    """
    try:
        status = file.lstat()
        if not status.st_mode & stat.S_IRGRP:
            return bool(status.st_mode & stat.S_IROTH)
        if hasattr(os, "listxattr") and ACL_ATTRIBUTE in os.listxattr(file):
            return True
        owner = pwd.getpwuid(status.st_uid)
    except OSError, KeyError:
        return True
    is_member = status.st_gid in os.getgrouplist(owner.pw_name, owner.pw_gid)
    return is_member or bool(status.st_mode & stat.S_IROTH)


def _read_mode(path: Path) -> int:
    """Return a path's mode, or 0 if it is missing or inaccessible, which using it would report."""
    try:
        return path.stat().st_mode
    except OSError:
        return 0
