"""Keeps a store that is inside a Git repository from being committed."""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from rotator.adapters.embedded.database import DATABASE_FILES
from rotator.adapters.embedded.files import StoreDirectory
from rotator.adapters.embedded.lock import LOCK_NAME

_NAME = ".gitignore"


def hide_from_git(directory: Path, own_names: Collection[str]) -> str | None:
    """Make Git ignore the store, or return a warning if that would hide the user's own files.

    A ``.gitignore`` is created only if the directory has nothing but the database, the lock and
    `own_names`, and an existing one is never changed. There is a warning only inside a Git
    repository, if that file does not ignore everything.
    """
    store, lines = StoreDirectory(directory), list[bytes]()
    with suppress(OSError):
        names = {path.name for path in directory.iterdir()}
        if names <= {*DATABASE_FILES, LOCK_NAME, *own_names} - {_NAME}:
            store.install(_NAME, b"*\n")
        if (file := store.read(_NAME)) is not None:
            lines = file.data.splitlines()
    is_in_repository = any(
        os.path.lexists(folder / ".git") for folder in (directory, *directory.parents)
    )
    if not is_in_repository or b"*" in lines:
        return None
    return (
        f"{directory} is in a Git repository, so its keys could be committed: add "
        f"`rotator.db*` and `secret/` to {directory / _NAME}"
    )
