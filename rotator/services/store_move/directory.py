"""Another directory as the destination of a move. The copy is exact, with all versions."""

import os
import stat
from collections.abc import Callable
from pathlib import Path

from rotator.adapters.embedded.database import DATABASE_NAME
from rotator.adapters.embedded.errors import translate_os_error
from rotator.adapters.embedded.gitignore import hide_from_git
from rotator.adapters.embedded.move_marker import MARKER_NAME
from rotator.adapters.embedded.transfer import MovingStore
from rotator.config import Config
from rotator.core.formatting import format_names
from rotator.errors import OperatorActionRequiredError
from rotator.services.common.connection import Caller
from rotator.services.common.errors import InvalidRequestError
from rotator.services.store_move.workflow import MovePlan, MoveResult, move_store


def move_to_directory(
    config: Config, directory: Path, caller: Caller, confirm: Callable[[MovePlan], bool]
) -> MoveResult:
    """Move the embedded store to another directory. Returns and raises what `move_store` does."""
    # Links are not resolved: the daemon may be unable to use the path that systemd's link hides.
    directory = Path(os.path.normpath(directory.absolute()))
    return move_store(config, _DirectoryDestination(directory), caller, confirm)


class _DirectoryDestination:
    """Implements `Destination`."""

    def __init__(self, directory: Path) -> None:
        self.name, self.command = str(directory), "store move"
        self._directory = directory

    def check(self, source: MovingStore, *, is_resumed: bool) -> tuple[str, ...]:
        """Return a warning if the move would lose read permissions, or else an empty tuple.

        Raises as `_check_path` does, and `OperatorActionRequiredError` if the directory has other
        data.
        """
        del is_resumed
        self._check_path(source.database.directory.path)
        if conflicts := source.find_conflicts(self._directory):
            raise OperatorActionRequiredError(
                f"{self._directory} already has other data: {format_names(list(map(str, conflicts)))}"
                ". Choose another directory, or move those files away if nothing uses them"
            )
        if shared := source.list_shared_files():
            names = format_names(list(map(str, shared)))
            return (f"the new files are private: grant read access again, as for {names}",)
        return ()

    def copy(self, source: MovingStore) -> tuple[str, ...]:
        """Copy the whole store into the directory. Returns a warning if Git could commit it."""
        source.copy_to(self._directory)
        own_names = {name.partition("/")[0] for name in source.list_files()}
        warning = hide_from_git(self._directory, own_names)
        return () if warning is None else (warning,)

    def has_store(self) -> bool:
        """Return whether the directory has a database file that is not empty. It is not opened."""
        database = self._directory / DATABASE_NAME
        try:
            return database.stat().st_size > 0
        except FileNotFoundError:
            return False
        except OSError as error:
            raise translate_os_error("find the moved store", database, error) from None

    def _check_path(self, source: Path) -> None:
        """Reject a destination that cannot work, before the old store at `source` is closed.

        Raises:
            InvalidRequestError: the destination is the old store or is inside it, every user can
                write to it, or it (or its nearest existing parent) is not a writable directory.
            OperatorActionRequiredError: the destination has a store that was moved away.
        """
        directory = self._directory
        old, new = Path(os.path.realpath(source)), Path(os.path.realpath(directory))
        if old == new:
            raise InvalidRequestError(f"the store is already in {directory}")
        if new.is_relative_to(old):
            raise InvalidRequestError(f"{directory} is inside the old store: choose another one")
        existing = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
        if not os.access(existing, os.W_OK | os.X_OK) or not existing.is_dir():
            raise InvalidRequestError(
                f"{existing} is not a directory that you can write to: "
                "check the path, or run this command as root"
            )
        if existing == directory and directory.stat().st_mode & stat.S_IWOTH:
            raise InvalidRequestError(
                f"every user can write to {directory}: use a directory of its own for the store"
            )
        if (directory / MARKER_NAME).exists():
            raise OperatorActionRequiredError(
                f"{directory} has a store that was moved away. To use the directory again, delete "
                f"its database, its secrets' files and {MARKER_NAME}"
            )
