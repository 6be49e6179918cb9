"""File operations inside the store's directory: private, atomic, and safe to run as root.

Everything below the directory is opened without following symbolic links. Otherwise the daemon's
user could make a command that runs as root read or replace a file elsewhere.
"""

import errno
import os
import shutil
import stat
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

MAX_FILE_BYTES = 4 * 1024 * 1024
"""Larger files are not read. This leaves room for the largest secret with its quoting."""

_PRIVATE_DIRECTORY = 0o700
_SHARED_DIRECTORY = 0o2750
_PARENT_DIRECTORY = 0o755
_PRIVATE_FILE = 0o600
_SHARED_WITH_GROUP = stat.S_ISGID | stat.S_IRGRP
ACL_ATTRIBUTE = "system.posix_acl_access"
_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY
# O_NONBLOCK, because opening a named pipe would otherwise wait for a writer.
_OPEN_FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK


class UnreplaceableFileError(OSError):
    """A file cannot be replaced until the operator follows `advice`."""

    def __init__(self, code: int, cause: str, advice: str) -> None:
        super().__init__(code, f"{cause}; {advice}")
        self.cause = cause
        self.advice = advice


class FileTooLargeError(OSError):
    """A file is not read, because it is above `MAX_FILE_BYTES`."""

    def __init__(self) -> None:
        super().__init__(errno.EINVAL, "the file is too large")


class FileContent(NamedTuple):
    """The bytes of a file, and the time of its last change as a Unix timestamp."""

    data: bytes
    modified_at: float


class StoreDirectory:
    """The store's directory. Names are relative to it, and all methods raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def create_file_if_missing(self, name: str) -> None:
        """Create the directory and an empty private file in it, unless they exist."""
        if not self.path.is_dir():
            _create_with_parents(self.path, _PRIVATE_DIRECTORY)
        with self._open_parent(name, create=True) as (parent, leaf), suppress(FileExistsError):
            os.close(_create_file(parent, leaf))
            os.fsync(parent)

    def read(self, name: str) -> FileContent | None:
        """Return a file's content, or None if the file does not exist.

        A symbolic link, an irregular file or a file above `MAX_FILE_BYTES` raises `OSError`.
        """
        try:
            with self._open_parent(name) as (parent, leaf):
                descriptor = os.open(leaf, _OPEN_FILE, dir_fd=parent)
        except FileNotFoundError:
            return None
        try:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode):
                raise OSError(errno.EINVAL, "not a regular file")
            if status.st_size > MAX_FILE_BYTES:
                raise FileTooLargeError
            with open(descriptor, "rb", closefd=False) as file:
                return FileContent(file.read(MAX_FILE_BYTES), status.st_mtime)
        finally:
            os.close(descriptor)

    def find_changed(self, expected: Mapping[str, bytes | None]) -> set[str]:
        """Return the files that have other content than expected, or that cannot be read.

        A missing file does not count. None means that no file is expected. This is for thousands of
        files, so it opens each subdirectory only once, and raises no error.
        """
        names_by_folder: dict[str, list[str]] = {}
        for name in expected:
            names_by_folder.setdefault(name.rpartition("/")[0], []).append(name)
        changed: set[str] = set()
        for names in names_by_folder.values():
            try:
                with self._open_parent(names[0]) as (parent, _):
                    changed.update(
                        name
                        for name in names
                        if _has_changed(parent, name.rpartition("/")[2], expected[name])
                    )
            except FileNotFoundError:
                continue
            except OSError:
                changed.update(names)
        return changed

    def stage(self, name: str, data: bytes) -> None:
        """Write the next content of a file to disk, beside the file. `install` activates it.

        The staged file gets the current file's readers, so that read access that an operator has
        granted survives a rotation. Missing subdirectories are created, and an earlier staged file
        is replaced.
        """
        with self._open_parent(name, create=True) as (parent, leaf):
            _check_rename(parent, leaf)
            with _create_staged_file(parent, leaf) as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())

    def install(self, name: str, data: bytes) -> None:
        """Replace a file atomically, with the staged file if that has the right content.

        Otherwise `data` is staged first. A missing file is created.
        """
        folder, slash, leaf = name.rpartition("/")
        staged = self.read(folder + slash + _staged_name(leaf))
        if staged is None or staged.data != data:
            self.stage(name, data)
        with self._open_parent(name) as (parent, leaf):
            os.replace(_staged_name(leaf), leaf, src_dir_fd=parent, dst_dir_fd=parent)
            os.fsync(parent)

    def check_replaceable(self, name: str) -> None:
        """Raise the `OSError` that `install` would raise, without changing the file.

        An empty file is staged and removed, so the caller must hold the database's write lock. For
        a missing subdirectory, its first missing part is tried as a file instead.
        """
        try:
            with self._open_parent(name) as (parent, leaf):
                _check_rename(parent, leaf)
                with _create_staged_file(parent, leaf):
                    os.unlink(_staged_name(leaf), dir_fd=parent)
        except FileNotFoundError:
            if folder := name.rpartition("/")[0]:
                self.check_replaceable(folder)

    def copy_from(self, source: BinaryIO, name: str) -> None:
        """Write a stream to a private file, in place of any earlier one. This is not atomic."""
        with self._open_parent(name) as (parent, leaf), _recreate_file(parent, leaf) as file:
            shutil.copyfileobj(source, file)
            file.flush()
            os.fsync(file.fileno())

    def move(self, name: str, new_name: str) -> None:
        """Rename a file atomically. Missing subdirectories are created."""
        with (
            self._open_parent(name) as (parent, leaf),
            self._open_parent(new_name, create=True) as (new_parent, new_leaf),
        ):
            os.replace(leaf, new_leaf, src_dir_fd=parent, dst_dir_fd=new_parent)
            os.fsync(new_parent)
            os.fsync(parent)

    @contextmanager
    def _open_parent(self, name: str, *, create: bool = False) -> Iterator[tuple[int, str]]:
        """Yield the descriptor of the directory that contains a file, and the file's name in it.

        With `create`, missing subdirectories are created. A name that leaves the store, or passes
        through a symbolic link, raises `OSError`.
        """
        *folders, leaf = parts = name.split("/")
        if not {"", ".", ".."}.isdisjoint(parts) or "\0" in name:
            raise OSError(errno.EINVAL, "not a path inside the store")
        with ExitStack() as opened:
            # The directory itself may be a link: systemd makes one for a dynamic user.
            parent = os.open(self.path, _OPEN_DIRECTORY)
            opened.callback(os.close, parent)
            for folder in folders:
                if create:
                    mode = _SHARED_DIRECTORY if _is_shared(parent) else _PRIVATE_DIRECTORY
                    _create_directory(parent, folder, mode)
                parent = os.open(folder, _OPEN_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
                opened.callback(os.close, parent)
            yield parent, leaf


def _has_changed(parent: int, leaf: str, expected: bytes | None) -> bool:
    """Return whether a file in the open directory `parent` exists, and may differ from `expected`.

    The content is compared, because an edit can keep both the size and the modification time.
    """
    try:
        descriptor = os.open(leaf, _OPEN_FILE, dir_fd=parent)
        try:
            return expected is None or os.read(descriptor, len(expected) + 1) != expected
        finally:
            os.close(descriptor)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)


def _staged_name(leaf: str) -> str:
    """Return the name of the hidden file that holds a file's next content."""
    return f".{leaf}.new"


@contextmanager
def _create_staged_file(parent: int, leaf: str) -> Iterator[BinaryIO]:
    """Yield a file's empty successor, which has its readers. An `OSError` removes the successor."""
    with _recreate_file(parent, _staged_name(leaf)) as file:
        _copy_read_access(parent, leaf, file.fileno())
        yield file


@contextmanager
def _recreate_file(parent: int, name: str) -> Iterator[BinaryIO]:
    """Yield an empty private file in place of any earlier one. An `OSError` removes the file."""
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=parent)
    try:
        with open(_create_file(parent, name), "wb") as file:
            yield file
    except OSError:
        with suppress(OSError):
            os.unlink(name, dir_fd=parent)
        raise


def _check_rename(parent: int, leaf: str) -> None:
    """Raise `OSError` if no other file can be renamed to `leaf`, although it can be created."""
    try:
        current = os.open(leaf, _OPEN_FILE, dir_fd=parent)
    except FileNotFoundError:
        return
    try:
        owner = os.fstat(current).st_uid
        is_mount_point = _read_mount_id(current) != _read_mount_id(parent)
    finally:
        os.close(current)
    if is_mount_point:
        cause = "it is mounted alone, so it cannot be replaced"
        raise UnreplaceableFileError(errno.EBUSY, cause, "mount its directory instead")
    directory = os.fstat(parent)
    if directory.st_mode & stat.S_ISVTX and os.geteuid() not in (0, owner, directory.st_uid):
        cause = "its directory is sticky, and another user owns it"
        raise UnreplaceableFileError(errno.EINVAL, cause, "make rotator's user its owner")


def _read_mount_id(descriptor: int) -> str | None:
    """Return the id of an open file's mount on Linux, or None. A bind mount keeps the device id."""
    with suppress(OSError):
        for line in Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines():
            if line.startswith("mnt_id:"):
                return line
    return None


def _is_shared(directory: int) -> bool:
    """Return whether an open directory is setgid and group-readable, which shares its content."""
    return os.fstat(directory).st_mode & _SHARED_WITH_GROUP == _SHARED_WITH_GROUP


def _restore_mode(parent: int, name: str, mode: int) -> None:
    """Give a new directory the bits of its mode that the umask has removed."""
    descriptor = os.open(name, _OPEN_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    try:
        # Only if necessary, because this clears the setgid bit unless we are in the group.
        if stat.S_IMODE(os.fstat(descriptor).st_mode) != mode:
            os.fchmod(descriptor, mode)
    finally:
        os.close(descriptor)


def _create_with_parents(path: Path, mode: int) -> None:
    """Create a directory with `mode`, and any missing parents with mode 0755."""
    if not path.parent.exists():
        _create_with_parents(path.parent, _PARENT_DIRECTORY)
    parent = os.open(path.parent, _OPEN_DIRECTORY)
    try:
        _create_directory(parent, path.name, mode)
    finally:
        os.close(parent)


def _create_directory(parent: int, name: str, mode: int) -> None:
    """Create a directory in the open directory `parent`, unless the name exists.

    If root creates it in another user's directory, that user becomes its owner.
    """
    with suppress(FileExistsError):
        os.mkdir(name, mode, dir_fd=parent)
        if mode == _SHARED_DIRECTORY:
            _restore_mode(parent, name, mode)
        if owner := _owner_to_inherit(parent):
            os.chown(name, *owner, dir_fd=parent, follow_symlinks=False)
        os.fsync(parent)


def _create_file(parent: int, name: str) -> int:
    """Create a private file that does not exist yet, and return its descriptor.

    `parent` is a directory's descriptor. If root creates the file in another user's directory, that
    user becomes its owner.
    """
    descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _PRIVATE_FILE, dir_fd=parent)
    try:
        if owner := _owner_to_inherit(parent):
            os.fchown(descriptor, *owner)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _owner_to_inherit(parent: int) -> tuple[int, int] | None:
    """Return the user and group of a directory, if root creates something in another user's.

    A file that belonged to root would lock the daemon out of its own store. `parent` is the
    directory's descriptor. The result is None unless this process runs as root and the directory
    belongs to another user.
    """
    status = os.fstat(parent)
    return (status.st_uid, status.st_gid) if os.geteuid() == 0 != status.st_uid else None


def _copy_read_access(parent: int, leaf: str, descriptor: int) -> None:
    """Let those who can read a file also read the new file that will replace it.

    If there is no file yet, as for a new customer, the group of a setgid directory may read it.

    `leaf` names the current file in the directory `parent`, and `descriptor` is the new file. Read
    bits, group and ACL are copied, and root also copies the owner. `OSError` is raised if the group
    cannot be kept.
    """
    try:
        current = os.open(leaf, _OPEN_FILE, dir_fd=parent)
    except FileNotFoundError:
        if _is_shared(parent):
            os.fchmod(descriptor, _PRIVATE_FILE | stat.S_IRGRP)
        return
    try:
        status = os.fstat(current)
        acl = _read_acl(current)
    finally:
        os.close(current)
    readers = status.st_mode & (stat.S_IRGRP | stat.S_IROTH)
    if readers == stat.S_IRGRP and status.st_gid != os.fstat(descriptor).st_gid:
        try:
            os.fchown(descriptor, -1, status.st_gid)
        except PermissionError:
            # Publishing a key that the application cannot read would break the application.
            cause = f"its group {status.st_gid} cannot be kept"
            advice = "add rotator's user to that group"
            raise UnreplaceableFileError(errno.EINVAL, cause, advice) from None
    if acl is not None:
        os.setxattr(descriptor, ACL_ATTRIBUTE, acl)
    os.fchmod(descriptor, _PRIVATE_FILE | readers)
    if os.geteuid() == 0 != status.st_uid:
        os.fchown(descriptor, status.st_uid, -1)


def _read_acl(descriptor: int) -> bytes | None:
    """Return the access control list that `setfacl` has given a file on Linux, or None."""
    if hasattr(os, "getxattr"):
        with suppress(OSError):  # The file has none, or its file system does not support them.
            return os.getxattr(descriptor, ACL_ATTRIBUTE)
    return None
