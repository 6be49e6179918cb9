"""The SQLite database: its schema, its connections, and transactions across processes."""

import sqlite3
import stat
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from rotator.adapters.embedded.errors import (
    damaged_error,
    deleted_error,
    is_busy,
    locked_error,
    translate_os_error,
    translate_sqlite_error,
    translating_os_errors,
)
from rotator.adapters.embedded.files import StoreDirectory
from rotator.adapters.embedded.lock import LOCK_NAME, SharedLock
from rotator.adapters.embedded.move_marker import reject_if_moved
from rotator.errors import STORE, RejectedError
from rotator.structs import Mutable, field
from rotator.wait_budget import WaitBudget

DATABASE_NAME = "rotator.db"

DATABASE_FILES = (DATABASE_NAME, f"{DATABASE_NAME}-wal", f"{DATABASE_NAME}-shm")
"""The database, and the write-ahead log and its index, which exist while the database is open."""

SCHEMA_VERSION = 1
"""Stored as SQLite's ``user_version``. A database with a higher one is left untouched."""

APPLICATION_ID = int.from_bytes(b"rota")
"""Stored as SQLite's ``application_id``, which tells the database from other programs'."""

_WAL_ATTEMPTS = 10

_PAGE_CACHE_KIB = 256
"""For each connection, instead of SQLite's 2 MiB. The operating system caches the file as well."""

_SCHEMA = (
    """
    CREATE TABLE versions (
        kind TEXT NOT NULL,        -- 'secret' or 'state'
        path TEXT NOT NULL,
        number INTEGER NOT NULL,
        created_at TEXT NOT NULL,  -- RFC 3339
        document TEXT,             -- a JSON object, or NULL if the version was deleted
        PRIMARY KEY (kind, path, number)
    )
    """,
    """
    CREATE TABLE files (
        -- NOCASE, because paths that differ only in case are one file on macOS.
        path TEXT PRIMARY KEY COLLATE NOCASE,
        content BLOB NOT NULL,     -- what the file must contain
        replaces BLOB              -- what it contained before, until it has been replaced
    )
    """,
    f"PRAGMA application_id = {APPLICATION_ID}",
    f"PRAGMA user_version = {SCHEMA_VERSION}",
)


class _SharedConnection(Mutable):
    """A connection that is opened on first use, and the lock that threads take to use it."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    connection: sqlite3.Connection | None = None

    def close(self) -> None:
        """Close the connection if it is open, after trying to empty the write-ahead log."""
        if self.connection is not None:
            # Empty the write-ahead log unless that means waiting. SQLite's own close does not do so
            # if another connection is open, or if the database has been moved. The log would keep
            # old keys, and would corrupt a backup that is put in the database's place.
            with suppress(sqlite3.Error):
                self.connection.execute("PRAGMA busy_timeout = 0")
                self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            self.connection.close()
            self.connection = None


class Database:
    """The store's database. Safe to use from several threads and several processes.

    SQLite's write lock serializes the writers of all processes. Readers have their own connection
    and use the write-ahead log, so they continue while a stuck process holds that lock.
    """

    def __init__(
        self,
        directory: Path,
        *,
        timeout: float,
        may_create: bool = True,
        allow_moved: bool = False,
        wait_budget: WaitBudget | None = None,
    ) -> None:
        """Remember the settings. Nothing is opened yet.

        Args:
            directory: the store's directory.
            timeout: seconds to wait for a lock.
            may_create: whether to create a missing database. If not, the store appears empty, so
                that a command such as `status` leaves nothing behind at a misspelled path.
            allow_moved: whether to use a store that has a move marker, as only a move may.
            wait_budget: shortens the wait for a lock in an emergency.
        """
        self.directory = StoreDirectory(directory)
        self.path = directory / DATABASE_NAME
        self._timeout = timeout
        self._may_create = may_create
        self._allow_moved = allow_moved
        self._wait_budget = wait_budget or WaitBudget()
        self._reader = _SharedConnection()
        self._writer = _SharedConnection()
        self._opened_file: tuple[int, int] | None = None
        # Closing any descriptor of a file releases all of this process's locks on that file. So no
        # thread may open the database while another thread is still creating it.
        self._creation_lock = threading.Lock()
        # Held from the first connection until `close`, also while the database is damaged.
        self._store_lock = SharedLock(self.directory)

    def reading(self, operation: str) -> AbstractContextManager[sqlite3.Connection]:
        """Return a transaction that sees one consistent state. `operation` names it in errors."""
        return self._transaction(self._reader, "BEGIN", operation)

    def writing(self, operation: str) -> AbstractContextManager[sqlite3.Connection]:
        """Return a transaction that holds the write lock from its start to its commit."""
        return self._transaction(self._writer, "BEGIN IMMEDIATE", operation)

    def verify(self) -> None:
        """Check every page of the database, and that the write lock can be taken.

        A missing database passes: it is created, or treated as empty if that is not allowed.

        Raises:
            ServiceError: the database is damaged, locked or cannot be opened.
        """
        operation = "verify the database"
        with self.reading(operation) as connection:
            (result,) = connection.execute("PRAGMA quick_check(1)").fetchone()
        if result != "ok":
            raise damaged_error(operation, self.path, " ".join(result.split()))
        with self.writing(operation):
            pass

    def close_connections(self) -> None:
        """Close the idle connections and empty the log. The next transaction opens them again."""
        for shared in (self._reader, self._writer):
            if shared.lock.acquire(blocking=False):
                shared.close()
                shared.lock.release()

    def close(self) -> None:
        """Close the idle connections, and release the store's lock unless one is still in use."""
        self.close_connections()
        if self._creation_lock.acquire(blocking=False):
            if self._reader.connection is None and self._writer.connection is None:
                self._store_lock.release()
            self._creation_lock.release()

    @contextmanager
    def _transaction(
        self, shared: _SharedConnection, begin: str, operation: str
    ) -> Iterator[sqlite3.Connection]:
        """Yield a connection in a transaction: commit if the block ends normally, else roll back.

        The connection is locked, and opened if necessary. `begin` is the SQL statement that starts
        the transaction. A moved store or a newer schema is rejected. A SQLite error closes the
        connection and is raised as a `ServiceError`.
        """
        seconds = self._wait_budget.attempt_timeout(self._timeout)
        self._close_if_replaced(operation, seconds)
        with self._holding(shared, operation, seconds):
            try:
                with self._wait_budget.charge_wait(only_on_error=True):
                    connection = shared.connection or self._connect(operation, seconds)
                    shared.connection = connection
                    connection.execute(f"PRAGMA busy_timeout = {seconds * 1000:.0f}")
                    connection.execute(begin)
                with connection:
                    # Each time, because a newer rotator may upgrade the schema while this one runs.
                    self._check_schema_version(connection, operation)
                    # After BEGIN, because a move holds the write lock while it sets the marker.
                    if not self._allow_moved:
                        reject_if_moved(self.directory)
                    yield connection
            except sqlite3.Error as error:
                # Reconnect next time, so that no page of a damaged database stays cached.
                shared.close()
                if is_busy(error):
                    raise locked_error(operation, self.path, seconds) from None
                raise translate_sqlite_error(operation, self.path, error) from None

    @contextmanager
    def _holding(self, shared: _SharedConnection, operation: str, seconds: float) -> Iterator[None]:
        """Take the lock of a connection, which another thread may hold while it waits for SQLite.

        The lock is held for the block. Raises `TransientError` if it is not free within `seconds`.
        """
        with self._wait_budget.charge_wait(only_on_error=True):
            if not shared.lock.acquire(timeout=seconds):
                raise locked_error(operation, self.path, seconds)
        try:
            yield
        finally:
            shared.lock.release()

    def _close_if_replaced(self, operation: str, seconds: float) -> None:
        """Let go of a database that was replaced or deleted: SQLite would go on writing to it.

        Closes both connections, so that the next transaction opens the new file. Does nothing if
        the file is still the same, or if none has been opened yet.

        Raises:
            TransientError: the database is gone. A running process does not create another one,
                because it would then act as if no key had ever been issued.
        """
        if self._opened_file in (None, self._identify_file(operation)):
            return
        # Both connections must be closed before either is opened again, because the old and the
        # new database use the same files for their log.
        with (
            self._holding(self._writer, operation, seconds),
            self._holding(self._reader, operation, seconds),
        ):
            self._reader.close()
            self._writer.close()
            if (current := self._identify_file(operation)) is None:
                raise deleted_error(operation, self.path)
            self._opened_file = current

    def _identify_file(self, operation: str) -> tuple[int, int] | None:
        """Return the device and the inode of the database, or None if it does not exist."""
        try:
            status = self.path.lstat()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise translate_os_error(operation, self.path, error) from None
        return status.st_dev, status.st_ino

    def _connect(self, operation: str, timeout: float) -> sqlite3.Connection:
        """Return a new connection to the database, and create its tables if it has none.

        A missing file is created or, if that is not allowed, replaced with an empty in-memory
        database. Also enables the write-ahead log. A moved store raises `RejectedError`, unless
        `allow_moved` is set.
        """
        if not self._allow_moved:
            reject_if_moved(self.directory)
        with translating_os_errors(operation, self.path), self._creation_lock:
            location = self._prepare_file(operation, timeout)
        self._opened_file = self._opened_file or self._identify_file(operation)
        connection = sqlite3.connect(
            location, timeout=timeout, isolation_level=None, check_same_thread=False
        )
        try:
            # Overwrite deleted rows, because old versions contain old keys.
            connection.execute("PRAGMA secure_delete = ON")
            # A commit must survive a power failure: rotator disables keys because of it.
            connection.execute("PRAGMA synchronous = FULL")
            # On macOS, a plain fsync leaves the data in the drive's cache.
            connection.execute("PRAGMA fullfsync = ON")
            connection.execute(f"PRAGMA cache_size = -{_PAGE_CACHE_KIB}")
            has_schema = self._has_schema(connection, operation)
            # Also for an existing database, because a backup from `VACUUM INTO` has no log.
            _enable_write_ahead_log(connection)
            if not has_schema:
                self._create_schema(connection, operation)
        except BaseException:
            connection.close()
            raise
        return connection

    def _prepare_file(self, operation: str, timeout: float) -> Path | str:
        """Take the store's lock, create the database file if that is allowed, and return its path.

        If the file is missing and may not be created, the result is ``:memory:``, an empty store. A
        deleted database, a world-writable directory or an irregular file raises `ServiceError`.
        """
        may_create = self._may_create and self._opened_file is None
        if may_create:
            with suppress(OSError):  # If the directory is unusable, the database's error says so.
                self.directory.create_file_if_missing(LOCK_NAME)
        # Before the database is created, because it is briefly missing during a restore.
        self._store_lock.acquire(operation, timeout)
        if may_create:
            self.directory.create_file_if_missing(DATABASE_NAME)
        try:
            file_mode = self.path.lstat().st_mode
            directory_mode = self.path.parent.stat().st_mode
        except FileNotFoundError:
            if self._opened_file is not None:
                raise deleted_error(operation, self.path) from None
            return ":memory:"
        if directory_mode & stat.S_IWOTH:
            detail = f"every user can write to {self.path.parent}, so its content cannot be trusted"
            advice = (
                f"run `chmod 700 {self.path.parent}`, or use a directory of its own for the store"
            )
            raise RejectedError(STORE, operation, detail, advice)
        if not stat.S_ISREG(file_mode):
            detail = f"{self.path} is not a regular file"
            advice = "to keep the store elsewhere, move its whole directory and change `store.path`"
            raise RejectedError(STORE, operation, detail, advice)
        return self.path

    def _has_schema(self, connection: sqlite3.Connection, operation: str) -> bool:
        """Return whether the database has this version's tables, or False if it is empty.

        Raises:
            RejectedError: it belongs to a newer rotator or to another program.
        """
        application, tables = connection.execute(
            "SELECT application_id, (SELECT count(*) FROM sqlite_master) FROM pragma_application_id"
        ).fetchone()
        if tables and application != APPLICATION_ID:
            detail = f"{self.path} is not a rotator database"
            advice = "choose another directory for the store"
            raise RejectedError(STORE, operation, detail, advice)
        self._check_schema_version(connection, operation)
        return bool(tables)

    def _check_schema_version(self, connection: sqlite3.Connection, operation: str) -> None:
        """Raise `RejectedError` if the database has the schema of a newer rotator."""
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if version > SCHEMA_VERSION:
            detail = (
                f"{self.path} has schema version {version}, but this rotator supports only "
                f"{SCHEMA_VERSION}"
            )
            advice = "upgrade rotator"
            raise RejectedError(STORE, operation, detail, advice)

    def _create_schema(self, connection: sqlite3.Connection, operation: str) -> None:
        """Create the tables in one transaction, unless another process has just created them."""
        connection.execute("BEGIN IMMEDIATE")
        with connection:
            # Check again under the write lock: another process may have been faster.
            if not self._has_schema(connection, operation):
                for statement in _SCHEMA:
                    connection.execute(statement)


def _enable_write_ahead_log(connection: sqlite3.Connection) -> None:
    """Switch to the write-ahead log, unless the database already uses it.

    If the database is busy, try up to `_WAL_ATTEMPTS` times, and then raise SQLite's error.
    """
    for attempts_left in reversed(range(_WAL_ATTEMPTS)):
        try:
            connection.execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if not is_busy(error) or not attempts_left:
                raise
            # If two processes switch at the same time, SQLite fails one of them immediately, to
            # avoid a deadlock. Starting a transaction does wait for the other process.
            connection.execute("BEGIN IMMEDIATE")
            connection.rollback()
        else:
            return
