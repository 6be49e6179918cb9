"""Translates errors of SQLite and of the file system into `rotator.errors`."""

import errno
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rotator.adapters.embedded.files import FileTooLargeError, UnreplaceableFileError
from rotator.core.secret_size import MAX_SECRET_BYTES, MAX_SECRET_ENTRIES
from rotator.errors import (
    STORE,
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TooLargeError,
    TransientError,
)

_NO_SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

_NEARLY_FULL_BYTES = 64 * 1024

_KEYS_KEEP_WORKING = "the keys in the store's files keep working"


def is_busy(error: sqlite3.Error) -> bool:
    """Return whether a statement failed because another connection holds a lock."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY


def deleted_error(operation: str, database: Path) -> TransientError:
    """Return the error for a database that disappeared after this process had opened it."""
    return TransientError(
        STORE,
        operation,
        f"{database} was deleted or moved while rotator was running",
        "put it back, or stop rotator and run `rotator store restore FILE`: "
        "see `rotator docs backup`",
    )


def locked_error(operation: str, database: Path, seconds: float) -> TransientError:
    """Return the error for a lock that was not released in time."""
    return TransientError(
        STORE,
        operation,
        f"the database has been locked by another process for {seconds:.3g} s",
        f"find that process with `fuser {database}`, and stop it if it is stuck",
    )


def translate_sqlite_error(operation: str, database: Path, error: sqlite3.Error) -> ServiceError:
    """Return the error for a failed statement, without any stored value.

    A failed flush gives `OutcomeUnknownError`, because the transaction may be committed. Every
    other cause gives `TransientError`.
    """
    code = getattr(error, "sqlite_errorcode", None)
    if code is None:
        # This error comes from Python's module, which quotes text that it cannot decode.
        return damaged_error(operation, database, "a value cannot be read")
    if code == sqlite3.SQLITE_IOERR_FSYNC:
        # The transaction is in the log, and counts as committed if the log is recovered.
        detail = f"cannot flush {database} to disk"
        advice = "check that its disk is healthy and not full"
        return OutcomeUnknownError(STORE, operation, detail, advice)
    match code & 0xFF:
        case sqlite3.SQLITE_FULL:
            return _disk_full_error(operation, database)
        # SQLite reports these if there is no space for its log or for the log's index.
        case sqlite3.SQLITE_IOERR | sqlite3.SQLITE_CANTOPEN if _is_disk_full(database.parent):
            return _disk_full_error(operation, database)
        case sqlite3.SQLITE_CORRUPT | sqlite3.SQLITE_NOTADB:
            return damaged_error(operation, database, str(error))
        case sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_READONLY | sqlite3.SQLITE_PERM:
            advice = (
                f"run the command as the owner of {database.parent} or as root, and check that "
                "its file system is writable"
            )
        case _:
            advice = f"check that its disk is healthy and not full; {_KEYS_KEEP_WORKING}"
    return TransientError(STORE, operation, f"cannot use {database}: {error}", advice)


def damaged_error(operation: str, database: Path, cause: str) -> TransientError:
    """Return the error for a database whose content cannot be read."""
    return TransientError(
        STORE,
        operation,
        f"{database} is damaged ({cause})",
        f"{_KEYS_KEEP_WORKING}. Stop rotator, and run "
        f"`rotator store restore FILE`. Without a backup, move {database}* to another directory, "
        "and run `rotator adopt --all` to start again from the files: see `rotator docs backup`",
    )


def too_large_error(operation: str, file: Path) -> TooLargeError:
    """Return the error for a secret's file whose variables do not fit into one secret."""
    limits = f"{MAX_SECRET_BYTES // 1024:,} KiB or {MAX_SECRET_ENTRIES:,} variables"
    advice = "shorten the file, by moving large values to another file"
    return TooLargeError(STORE, operation, f"{file} exceeds the limit of {limits}", advice)


def translate_os_error(operation: str, path: Path, error: OSError) -> ServiceError:
    """Return the error for a failed file operation.

    A problem of one file is a rejection, so that the daemon does not take it for an outage of the
    whole store. A full or read-only disk, an I/O error or too many open files gives
    `TransientError`.
    """
    if error.errno in _NO_SPACE_ERRNOS:
        return _disk_full_error(operation, path)
    if error.errno in (errno.EIO, errno.EROFS, errno.EMFILE, errno.ENFILE):
        return TransientError(STORE, operation, f"cannot use {path}: {error.strerror}")
    if isinstance(error, FileTooLargeError):
        return too_large_error(operation, path)
    if isinstance(error, UnreplaceableFileError):
        return RejectedError(STORE, operation, f"cannot use {path}: {error.cause}", error.advice)
    detail = f"cannot use {path}: {error.strerror or type(error).__name__}"
    advice = ""
    if error.errno in (errno.ELOOP, errno.ENOTDIR):
        detail = f"{path} or a directory above it is a symbolic link or of the wrong type"
        advice = "the store must contain only its own files and directories"
    elif isinstance(error, PermissionError):
        advice = (
            "run the command as the owner of the store or as root, and check that the store's "
            "owner also owns this path"
        )
    return RejectedError(STORE, operation, detail, advice)


@contextmanager
def translating_os_errors(operation: str, path: Path) -> Iterator[None]:
    """Raise an `OSError` in the block as a `ServiceError` that names `path`."""
    try:
        yield
    except OSError as error:
        raise translate_os_error(operation, path, error) from None


def _is_disk_full(directory: Path) -> bool:
    """Return whether less than `_NEARLY_FULL_BYTES` are free, or False if that is unknown."""
    try:
        return shutil.disk_usage(directory).free < _NEARLY_FULL_BYTES
    except OSError:
        return False


def _disk_full_error(operation: str, path: Path) -> TransientError:
    detail = f"the disk of {path} is full"
    advice = f"free some space; {_KEYS_KEEP_WORKING}"
    return TransientError(STORE, operation, detail, advice)
