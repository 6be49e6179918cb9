"""Numbered versions of JSON documents, with the semantics of Vault's KV engine (version 2)."""

import json
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any, Literal

from rotator.core.secret_size import MAX_SECRET_BYTES, MAX_SECRET_ENTRIES
from rotator.errors import STORE, CheckAndSetConflictError, RejectedError, TooLargeError
from rotator.ports import LedgerRecord, WrittenVersion

KEPT_VERSIONS = 10
"""Versions that are kept of each document, as in Vault by default. `rollback` reads old ones."""


class Versions:
    """The documents of one kind. Each method runs inside the caller's transaction."""

    def __init__(self, kind: Literal["secret", "state"], now: Callable[[], datetime]) -> None:
        self._kind = kind
        self._now = now

    def read(
        self,
        connection: sqlite3.Connection,
        path: str,
        version: int | None = None,
        *,
        with_content: bool = True,
    ) -> LedgerRecord:
        """Return the current version or the given one. A missing one has the number 0.

        Neither a missing nor a deleted version has a document. Raises `RejectedError` if the stored
        version cannot be decoded. Without `with_content`, a valid document is returned empty,
        because SQLite validates a large one much faster than Python parses it.
        """
        row = connection.execute(
            "SELECT number, created_at, document, CASE WHEN NOT ? AND typeof(document) = 'text'"
            " THEN json_valid(document) END FROM versions"
            " WHERE kind = ? AND path = ? AND number = coalesce(?, number)"
            " ORDER BY number DESC LIMIT 1",
            (with_content, self._kind, path, version),
        ).fetchone()
        now = self._now().replace(microsecond=0)
        if row is None:
            return LedgerRecord(0, None, now, document=None)
        number, created_at, text, is_valid = row
        # SQLite's check stops at a NUL, and misses invalid UTF-8, which fetching the text detects.
        if is_valid and text.startswith("{") and "\0" not in text:
            text = "{}"
        try:
            document = None if text is None else json.loads(text)
            return LedgerRecord(number, datetime.fromisoformat(created_at), now, document=document)
        except TypeError, ValueError:
            detail = f"version {number} is damaged"
            advice = "restore the database from a backup"
            raise RejectedError(STORE, f"read {path}", detail, advice) from None

    def append(
        self, connection: sqlite3.Connection, path: str, document: Mapping[str, Any], cas: int
    ) -> WrittenVersion:
        """Add the version after `cas`, and return it. The caller must hold the write lock.

        An unchanged document gets a new version too: a fence relies on that.

        Only the newest `KEPT_VERSIONS` versions are kept, and older ones are deleted.

        Raises:
            CheckAndSetConflictError: `cas` is not the current version.
            RejectedError: the document is not JSON, or too large.
        """
        text = _encode(f"write {path}", document)
        key = (self._kind, path)
        (current,) = connection.execute(
            "SELECT coalesce(max(number), 0) FROM versions WHERE kind = ? AND path = ?", key
        ).fetchone()
        if current != cas:
            detail = f"another writer was first: version {current} is current, not {cas}"
            raise CheckAndSetConflictError(STORE, f"write {path}", detail)
        now = self._now()
        number = cas + 1
        connection.execute(
            "INSERT INTO versions VALUES (?, ?, ?, ?, ?)", (*key, number, now.isoformat(), text)
        )
        connection.execute(
            "DELETE FROM versions WHERE kind = ? AND path = ? AND number <= ?",
            (*key, number - KEPT_VERSIONS),
        )
        return WrittenVersion(number, now, now.replace(microsecond=0))

    def list_paths(self, connection: sqlite3.Connection, prefix: str = "") -> tuple[str, ...]:
        """Return the paths of all documents that begin with a prefix, in order."""
        rows = connection.execute(
            "SELECT DISTINCT path FROM versions WHERE kind = ? AND path >= ? AND path < ?"
            " ORDER BY path",
            (self._kind, prefix, f"{prefix}\U0010ffff"),
        )
        return tuple(path for (path,) in rows)

    def iter_current_texts(
        self, connection: sqlite3.Connection, prefix: str = ""
    ) -> Iterator[tuple[str, str | None]]:
        """Yield the path and the current JSON text of each document that begins with a prefix.

        The text is None if the version is damaged. Deleted documents are left out.
        """
        # The inner query needs only the index, so that no old version is loaded.
        yield from connection.execute(
            "SELECT path, CASE WHEN typeof(document) = 'text' AND json_valid(document)"
            " THEN document END FROM versions WHERE document IS NOT NULL AND rowid IN ("
            " SELECT id FROM (SELECT rowid AS id, max(number) FROM versions"
            " WHERE kind = ? AND path >= ? AND path < ? GROUP BY path))",
            (self._kind, prefix, f"{prefix}\U0010ffff"),
        )

    def remove(self, connection: sqlite3.Connection, path: str) -> None:
        """Delete a document with all its versions."""
        connection.execute("DELETE FROM versions WHERE kind = ? AND path = ?", (self._kind, path))


def _encode(operation: str, document: Mapping[str, Any]) -> str:
    """Return a document as JSON, if it is within Vault's limits.

    SQLite would take more, but then the store could not be moved to Vault later. Raises
    `TooLargeError` beyond the limits, and `RejectedError` if the document is not JSON.
    """
    try:
        text = json.dumps(
            dict(document), separators=(",", ":"), allow_nan=False, ensure_ascii=False
        )
        size = len(text.encode())
    except TypeError, ValueError, RecursionError:
        size = None  # The error is raised below, so that it has no context with the content.
    if size is None:
        raise RejectedError(STORE, operation, "the data is not JSON")
    objects = (document, *(value for value in document.values() if isinstance(value, Mapping)))
    if size > MAX_SECRET_BYTES or any(len(entries) > MAX_SECRET_ENTRIES for entries in objects):
        limits = f"{MAX_SECRET_BYTES:,} bytes or {MAX_SECRET_ENTRIES:,} entries"
        raise TooLargeError(STORE, operation, f"the data has more than {limits}")
    return text
