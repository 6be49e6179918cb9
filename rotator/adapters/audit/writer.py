"""Writes the audit trail, to a file that processes share or to a stream."""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import socket
import stat
import threading
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any, BinaryIO, cast

from rotator.adapters.audit.format import (
    GENESIS,
    LONGEST,
    LONGEST_READ,
    digest,
    encode,
    lines_in,
    may_be_cut,
    new_chain,
    parse,
    place_of,
)
from rotator.adapters.audit.reader import head_of_renamed
from rotator.core.ledger.model import AuditHead
from rotator.errors import AuditUnavailable
from rotator.events import Event, Phase
from rotator.pipes import has_room
from rotator.ports import Clock, UnsettledIntent

PATIENCE = 10.0
"""Seconds to wait for a lock or a reader before a change is refused."""

_LOCK_POLL = 0.005
_SEARCHED = 64 * 1024 * 1024

_log = logging.getLogger(__name__)


def name_of(path: Path) -> str:
    """Return the name of this machine's trail in a file."""
    return f"{socket.gethostname()}:{path.absolute()}"


def is_full(file: int | Path) -> bool:
    """Tell whether the disk that has a file has no room left for this account."""
    disk = os.statvfs(file)
    return disk.f_blocks > 0 and not (disk.f_bavail if os.geteuid() else disk.f_bfree)


class _Trail:
    """What both kinds of trail have in common."""

    _name: str
    _told = ""
    """Why the last event could not be written, if so."""

    def __init__(self, where: str, instance: str, clock: Clock, after: str = GENESIS) -> None:
        self._where = where
        self._instance = instance
        self._clock = clock
        self._patience = PATIENCE
        self._mutex = threading.Lock()
        self._last = new_chain(after)

    def head(self) -> AuditHead:
        """Return the trail's name, and the digest of the last line that this process saw in it.

        64 zeros if it saw none.
        """
        return AuditHead(self._name, self._last.head)

    @contextmanager
    def _turn(self) -> Iterator[float]:
        """Wait for the other threads, and give the time until which this one may wait.

        All threads wait together. One after the other, the last would wait many times as long.
        """
        deadline = self._clock.monotonic() + self._patience
        if not self._mutex.acquire(timeout=self._patience):
            raise self._unavailable(f"other threads have waited for it for {self._patience:.0f} s")
        try:
            yield deadline
        finally:
            self._mutex.release()

    def _unavailable(self, why: str) -> AuditUnavailable:
        error = AuditUnavailable(f"{self._where}: {why}")
        error.told, self._told = why == self._told, why
        return error


class FileAuditTrail(_Trail):
    """Appends events to a file, and returns once they are on the disk.

    Processes may share the file. Each takes its lock and goes on from its last line. An append
    is whole or it never was: what a failed write left is removed at once, what a crash left by
    the next append. If the file was renamed, removed or emptied, the next append begins a new
    chain that names the last line of the old one.

    Waiting for the disk takes longer than all else. So a thread that has its turn writes the
    events of all threads that wait for theirs, and the disk is waited for once.
    """

    def __init__(self, path: str | os.PathLike[str], *, instance: str, clock: Clock) -> None:
        """Open the file, or create it with mode 0600.

        Raises:
            AuditUnavailable: it cannot be opened, or is not a regular file.
        """
        self._path = Path(path).absolute()
        super().__init__(str(self._path), instance, clock)
        self._name = name_of(self._path)
        self._fd: int | None = None
        self._known = (0, 0, 0)
        """Inode, size and time of the file when we last knew its last line, which ends at that size."""
        self._waiting: deque[tuple[Event, Future[str]]] = deque()
        self._open()

    def append(self, event: Event) -> str:
        """Write one event to the disk and return its digest.

        Raises:
            AuditUnavailable: it could not be written, so the change must not happen.
        """
        head: Future[str] = Future()
        self._waiting.append((event, head))
        try:
            with self._turn() as deadline:
                if not head.done():  # else the thread before this one has written it
                    with self._locked(deadline) as fd:
                        self._write_waiting(fd)
        except AuditUnavailable:
            head.cancel()
            raise
        return head.result(0)

    def check(self) -> None:
        """Find out, without writing any, whether an event can be written now.

        Raises:
            AuditUnavailable: it cannot.
        """
        with self._turn() as deadline, self._locked(deadline) as fd:
            if is_full(fd):
                raise self._unavailable(os.strerror(errno.ENOSPC))

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        """Return the intents without an outcome in the file's last 64 MiB, oldest first.

        Another process that shares the file may be working on some of them.

        Raises:
            AuditUnavailable: the file cannot be read.
        """
        with self._turn() as deadline, self._locked(deadline) as fd:
            size = os.fstat(fd).st_size
            file = self._path.open("rb")
        try:
            with file:
                return _unsettled(file, size)
        except OSError as error:
            raise self._unavailable(error.strerror or type(error).__name__) from None

    def close(self) -> None:
        """Close the file, unless a thread still waits for it. A later append opens it again."""
        with suppress(AuditUnavailable), self._turn():
            self._close()

    # --- the file, while this thread has its turn ------------------------------------------------

    def _write_waiting(self, fd: int) -> None:
        """Write the events of all waiting threads, and tell each its digest or what went wrong."""
        size, last, lines = os.fstat(fd).st_size, self._last, b""
        written: list[tuple[Future[str], str]] = []
        for _ in range(len(self._waiting)):
            event, head = self._waiting.popleft()
            if not head.set_running_or_notify_cancel():
                continue
            try:
                line, last = encode(event, last, at=self._clock.now(), instance=self._instance)
            except AuditUnavailable as error:
                head.set_exception(error)
                continue
            lines += line + b"\n"
            written.append((head, last.head))
        try:
            while lines:
                lines = lines[os.write(fd, lines) :]
            os.fsync(fd)
        except OSError as error:
            with suppress(OSError):  # if this fails too, the next append tries again
                os.ftruncate(fd, size)
                os.fsync(fd)
            for head, _ in written:
                head.set_exception(self._unavailable(error.strerror or type(error).__name__))
            return
        self._last, self._told = last, ""
        self._known = _state(fd)
        for head, result in written:
            head.set_result(result)

    @contextmanager
    def _locked(self, deadline: float) -> Iterator[int]:
        """Lock the file that the path names now, and learn how it ends."""
        while True:
            fd = self._open() if self._fd is None else self._fd
            try:
                self._lock(fd, deadline)
                # All writers look at this under the lock: nobody writes to a renamed file any more.
                current = self._is_current(fd)
                if _state(fd) != self._known:
                    self._read_end(fd)
                    self._known = _state(fd)
                if current:
                    yield fd
                    return
            except OSError as error:
                raise self._unavailable(error.strerror or type(error).__name__) from None
            finally:
                with suppress(OSError):
                    fcntl.flock(fd, fcntl.LOCK_UN)
            self._close()

    def _lock(self, fd: int, deadline: float) -> None:
        while True:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            except BlockingIOError:
                if self._clock.monotonic() >= deadline:
                    why = f"another process has held its lock for {self._patience:.0f} s"
                    raise self._unavailable(why) from None
            self._clock.sleep(_LOCK_POLL)

    def _is_current(self, fd: int) -> bool:
        try:
            return os.path.samestat(os.fstat(fd), self._path.stat())
        except FileNotFoundError:
            return False

    def _read_end(self, fd: int) -> None:
        """Find the last event, and remove what a crash left after it.

        Nothing was changed on the strength of that: its writer never learnt that it was saved. If
        the last event that we knew is gone although its chain is still there, somebody has changed
        the file. A new chain then names the event that is gone, and the verification shows that.
        """
        size = os.fstat(fd).st_size
        *lines, rest = os.pread(fd, LONGEST_READ, max(0, size - LONGEST_READ)).split(b"\n")
        last = None
        while lines and (last := place_of(lines[-1])) is None:
            rest = lines.pop() + b"\n" + rest
        if len(rest) > LONGEST + 1 or (last is None and not may_be_cut(rest)):
            raise self._unavailable("this is not an audit trail; move the file away")
        if rest:
            os.ftruncate(fd, size - len(rest))
            _log.warning(
                "removed an unfinished line from the audit trail",
                extra={"path": self._where, "line": rest},
            )
        if last is not None and last.chain == self._last.chain and not self._is_there(fd):
            _log.error("the audit trail was changed", extra={"path": self._where})
            last = None
        before = self._last.head
        if last is None and before == GENESIS:  # this process has seen no line yet
            before = head_of_renamed(self._path)
        self._last = last or new_chain(before)

    def _is_there(self, fd: int) -> bool:
        """Tell whether the last event that we knew is where it was."""
        _, end, _ = self._known
        begin = max(0, end - LONGEST_READ)
        lines = os.pread(fd, end - begin, begin).split(b"\n")
        return len(lines) > 1 and lines[-1] == b"" and digest(lines[-2]) == self._last.head

    def _open(self) -> int:
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK
        try:
            self._fd = fd = os.open(self._path, flags, 0o600)
            if stat.S_ISREG(os.fstat(fd).st_mode):
                # Without this, a power cut could take a new file as a whole.
                directory = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    self._give_away(fd, os.fstat(directory))
                    os.fsync(directory)
                finally:
                    os.close(directory)
                return fd
        except OSError as error:
            self._close()
            raise self._unavailable(error.strerror or type(error).__name__) from None
        self._close()
        raise self._unavailable('not a regular file (for standard output set path = "-")')

    def _give_away(self, fd: int, folder: os.stat_result) -> None:
        """Give a new file of root's to its folder's owner: else one `sudo rotator` stops the service.

        Not what a link in that folder leads to: its owner would get any file that way.
        """
        file = os.fstat(fd)
        is_here = file.st_nlink == 1 and os.path.samestat(file, self._path.lstat())
        if file.st_uid == 0 != folder.st_uid and not file.st_size and is_here:
            with suppress(PermissionError):  # root without the right; `check` tells
                os.fchown(fd, folder.st_uid, folder.st_gid)

    def _close(self) -> None:
        if self._fd is not None:
            with suppress(OSError):
                os.close(self._fd)
            self._fd = None


class StreamAuditTrail(_Trail):
    """Writes events to a stream such as standard output, as a chain of its own for each process.

    Several processes may write to one pipe, since it takes each line in one piece. Whether a line
    reaches a disk is up to the reader of the stream.
    """

    def __init__(
        self,
        stream: BinaryIO,
        *,
        instance: str,
        clock: Clock,
        where: str = "on standard output",
        after: str = GENESIS,
    ) -> None:
        """Take a binary stream such as ``sys.stdout.buffer``.

        Its buffer is bypassed: it would write a refused line later.

        Args:
            where: what messages call it.
            after: the digest of the line from which the chain goes on.
        """
        super().__init__(where, instance, clock, after)
        self._name = f"{socket.gethostname()}:stdout:{self._last.chain}"
        stream.flush()
        self._stream = cast("BinaryIO", getattr(stream, "raw", stream))
        self._cut = False

    def append(self, event: Event) -> str:
        """Write one event and return its digest.

        Raises:
            AuditUnavailable: it could not be written, so the change must not happen.
        """
        with self._turn() as deadline:
            now = self._clock.now()
            line, place = encode(event, self._last, at=now, instance=self._instance)
            data = b"\n" * self._cut + line + b"\n"
            try:
                room = has_room(self._stream, deadline - self._clock.monotonic())
                count = self._stream.write(data) if room else 0
            except (OSError, ValueError) as error:  # ValueError: the stream is closed
                raise self._unavailable(getattr(error, "strerror", None) or str(error)) from None
            if not count:  # also None, from a stream that would block
                raise self._unavailable("its reader takes nothing")
            self._cut = count < len(data)
            if count < len(data) - 1:
                raise self._unavailable("only a part of a line could be written")
            self._last, self._told = place, ""
            return place.head

    def check(self) -> None:
        """Find out whether the stream's reader takes an event now.

        Raises:
            AuditUnavailable: it does not.
        """
        with self._turn() as deadline:
            if not has_room(self._stream, deadline - self._clock.monotonic()):
                raise self._unavailable("its reader takes nothing")

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        """Return nothing: a stream cannot be read again."""
        return ()


def _state(fd: int) -> tuple[int, int, int]:
    file = os.fstat(fd)
    return file.st_ino, file.st_size, file.st_mtime_ns


def _unsettled(file: BinaryIO, size: int) -> tuple[UnsettledIntent, ...]:
    lines = lines_in(file)
    if size > _SEARCHED:
        file.seek(size - _SEARCHED - 1)
        next(lines)
    waiting: dict[str, dict[str, Any]] = {}
    while file.tell() < size and (line := next(lines, b"")):
        record = parse(line.rstrip(b"\n")) or {}
        op = str(record.get("op"))
        if record.get("phase") == Phase.INTENT:
            waiting.setdefault(op, record)
        else:
            waiting.pop(op, None)
    return tuple(
        UnsettledIntent(
            op=op,
            target=each.get("target"),
            key_hash=each.get("key_hash"),
            at=datetime.fromisoformat(each["ts"]),
        )
        for op, each in waiting.items()
    )
