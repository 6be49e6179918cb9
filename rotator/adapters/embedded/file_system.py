"""Finds out whether a directory is on a network file system, where SQLite's locks do not work."""

import os
import re
from pathlib import Path

MOUNT_TABLE = Path("/proc/self/mounts")
"""Linux's list of mounts. Without it, as on macOS, nothing is detected."""

_NETWORK_TYPES = frozenset({"nfs", "nfs4", "cifs", "smb3", "fuse.sshfs"})


def find_network_file_system(directory: Path) -> str | None:
    """Return the type of the directory's file system, such as ``nfs4``, if it is a network's.

    The directory need not exist yet.
    """
    try:
        table = MOUNT_TABLE.read_bytes()
    except OSError:
        return None
    rows = (line.split() for line in table.splitlines())
    # A later mount hides an earlier one at the same path.
    types = {_decode_path(row[1]): os.fsdecode(row[2]) for row in rows if row[2:]}
    path = Path(os.path.realpath(directory))
    nearest = next((types[folder] for folder in (path, *path.parents) if folder in types), None)
    return nearest if nearest in _NETWORK_TYPES else None


def _decode_path(field: bytes) -> Path:
    """Return a path of the mount table, which has octal escapes for whitespace and backslashes."""
    raw = re.sub(rb"\\([0-3][0-7]{2})", lambda match: bytes([int(match[1], 8)]), field)
    return Path(os.fsdecode(raw))
