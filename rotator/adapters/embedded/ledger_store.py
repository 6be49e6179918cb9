"""rotator's own documents in the embedded store."""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.versions import Versions
from rotator.ports import LedgerRecord, WrittenVersion


class EmbeddedLedgerStore:
    """Implements `rotator.ports.LedgerStore`. These documents exist only in the database."""

    def __init__(self, database: Database, now: Callable[[], datetime]) -> None:
        self._database = database
        self._versions = Versions("state", now)

    def read(self, name: str, version: int | None = None) -> LedgerRecord:
        """Return the current version of a document, or the given one.

        A missing document or version is not an error: the result has version 0 and no document.
        """
        with self._database.reading(f"read {name}") as connection:
            return self._versions.read(connection, name, version)

    def write(self, name: str, document: Mapping[str, Any], cas: int) -> WrittenVersion:
        """Write a document if its current version is `cas`, and return the new version.

        A `cas` of 0 creates the document. Raises `CheckAndSetConflictError` if another version is
        current, and `RejectedError` if the document is not JSON or is too large.
        """
        with self._database.writing(f"write {name}") as connection:
            return self._versions.append(connection, name, document, cas)

    def names(self, folder: str) -> tuple[str, ...]:
        """Return the documents and the subfolders in a folder. A subfolder ends with a slash.

        `folder` is "" or ends with a slash. The names are its direct children, without that prefix.
        """
        with self._database.reading(f"list {folder or 'the state'}") as connection:
            paths = self._versions.list_paths(connection, folder)
        children = (path.removeprefix(folder).partition("/") for path in paths)
        return tuple(dict.fromkeys(child + slash for child, slash, _ in children))

    def remove(self, name: str) -> None:
        """Delete a document with all its versions, if it exists."""
        with self._database.writing(f"delete {name}") as connection:
            self._versions.remove(connection, name)
