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
    GENESIS_DIGEST,
    MAX_LINE_BYTES,
    MAX_READ_LINE_BYTES,
    encode_event,
    hash_line,
    is_possible_fragment,
    iter_lines,
    new_chain,
    parse_event,
    parse_position,
)
from rotator.adapters.audit.reader import find_rotated_file_head
from rotator.core.ledger.model import AuditHead
from rotator.errors import AuditUnavailableError
from rotator.events import Event, Phase
from rotator.pipes import wait_until_writable
from rotator.ports import Clock, UnsettledIntent

WRITE_TIMEOUT_SECONDS = 10.0
"""Seconds to wait for a lock or a reader before a change is refused."""

_LOCK_POLL_SECONDS = 0.005
_MAX_INTENT_SCAN_BYTES = 64 * 1024 * 1024

_log = logging.getLogger(__name__)


def file_trail_name(path: Path) -> str:
    """Return the name of this machine's trail in a file."""
    return f"{socket.gethostname()}:{path.absolute()}"


def is_disk_full(file: int | Path) -> bool:
    """Tell whether the disk that has a file has no room left for this account."""
    disk = os.statvfs(file)
    return disk.f_blocks > 0 and not (disk.f_bavail if os.geteuid() else disk.f_bfree)


class _BaseAuditTrail:
    """What both kinds of trail have in common."""

    _name: str
    _last_failure = ""
    """Why the last event could not be written, if so."""

    def __init__(
        self, where: str, instance: str, clock: Clock, after: str = GENESIS_DIGEST
    ) -> None:
        self._location = where
        self._instance = instance
        self._clock = clock
        self._timeout_seconds = WRITE_TIMEOUT_SECONDS
        self._mutex = threading.Lock()
        self._position = new_chain(after)

    def head(self) -> AuditHead:
        """Return the trail's name, and the digest of the last line that this process saw in it.

        64 zeros if it saw none.
        """
        return AuditHead(self._name, self._position.head)

    @contextmanager
    def _hold_thread_lock(self) -> Iterator[float]:
        """Wait for the other threads, and give the time until which this one may wait.

        All threads wait together. One after the other, the last would wait many times as long.
        """
        deadline = self._clock.monotonic() + self._timeout_seconds
        if not self._mutex.acquire(timeout=self._timeout_seconds):
            raise self._record_failure(
                f"other threads have waited for it for {self._timeout_seconds:.0f} s"
            )
        try:
            yield deadline
        finally:
            self._mutex.release()

    def _record_failure(self, why: str) -> AuditUnavailableError:
        error = AuditUnavailableError(f"{self._location}: {why}")
        error.already_logged, self._last_failure = why == self._last_failure, why
        return error


class FileAuditTrail(_BaseAuditTrail):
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
        self._name = file_trail_name(self._path)
        self._fd: int | None = None
        self._known_file_state = (0, 0, 0)
        """Inode, size and time of the file when we last knew its last line, which ends at that size."""
        self._pending_events: deque[tuple[Event, Future[str]]] = deque()
        self._open()

    def append(self, event: Event) -> str:
        """Write one event to the disk and return its digest.

        Raises:
            AuditUnavailable: it could not be written, so the change must not happen.
        """
        head: Future[str] = Future()
        self._pending_events.append((event, head))
        try:
            with self._hold_thread_lock() as deadline:
                if not head.done():  # else the thread before this one has written it
                    with self._hold_file_lock(deadline) as fd:
                        self._write_pending_events(fd)
        except AuditUnavailableError:
            head.cancel()
            raise
        return head.result(0)

    def check(self) -> None:
        """Find out, without writing any, whether an event can be written now.

        Raises:
            AuditUnavailable: it cannot.
        """
        with self._hold_thread_lock() as deadline, self._hold_file_lock(deadline) as fd:
            if is_disk_full(fd):
                raise self._record_failure(os.strerror(errno.ENOSPC))

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        """Return the intents without an outcome in the file's last 64 MiB, oldest first.

        Another process that shares the file may be working on some of them.

        Raises:
            AuditUnavailable: the file cannot be read.
        """
        with self._hold_thread_lock() as deadline, self._hold_file_lock(deadline) as fd:
            size = os.fstat(fd).st_size
            file = self._path.open("rb")
        try:
            with file:
                return _scan_unsettled_intents(file, size)
        except OSError as error:
            raise self._record_failure(error.strerror or type(error).__name__) from None

    def close(self) -> None:
        """Close the file, unless a thread still waits for it. A later append opens it again."""
        with suppress(AuditUnavailableError), self._hold_thread_lock():
            self._close()

    # --- the file, while this thread has its turn ------------------------------------------------

    def _write_pending_events(self, fd: int) -> None:
        """Write the events of all waiting threads, and tell each its digest or what went wrong."""
        size, last, lines = os.fstat(fd).st_size, self._position, b""
        written: list[tuple[Future[str], str]] = []
        for _ in range(len(self._pending_events)):
            event, head = self._pending_events.popleft()
            if not head.set_running_or_notify_cancel():
                continue
            try:
                line, last = encode_event(
                    event, last, at=self._clock.now(), instance=self._instance
                )
            except AuditUnavailableError as error:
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
                head.set_exception(self._record_failure(error.strerror or type(error).__name__))
            return
        self._position, self._last_failure = last, ""
        self._known_file_state = _file_state(fd)
        for head, result in written:
            head.set_result(result)

    @contextmanager
    def _hold_file_lock(self, deadline: float) -> Iterator[int]:
        """Lock the file that the path names now, and learn how it ends."""
        while True:
            fd = self._open() if self._fd is None else self._fd
            try:
                self._acquire_file_lock(fd, deadline)
                # All writers look at this under the lock: nobody writes to a renamed file any more.
                current = self._is_current_file(fd)
                if _file_state(fd) != self._known_file_state:
                    self._recover_tail(fd)
                    self._known_file_state = _file_state(fd)
                if current:
                    yield fd
                    return
            except OSError as error:
                raise self._record_failure(error.strerror or type(error).__name__) from None
            finally:
                with suppress(OSError):
                    fcntl.flock(fd, fcntl.LOCK_UN)
            self._close()

    def _acquire_file_lock(self, fd: int, deadline: float) -> None:
        while True:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            except BlockingIOError:
                if self._clock.monotonic() >= deadline:
                    why = f"another process has held its lock for {self._timeout_seconds:.0f} s"
                    raise self._record_failure(why) from None
            self._clock.sleep(_LOCK_POLL_SECONDS)

    def _is_current_file(self, fd: int) -> bool:
        try:
            return os.path.samestat(os.fstat(fd), self._path.stat())
        except FileNotFoundError:
            return False

    def _recover_tail(self, fd: int) -> None:
        """Find the last event, and remove what a crash left after it.

        Nothing was changed on the strength of that: its writer never learnt that it was saved. If
        the last event that we knew is gone although its chain is still there, somebody has changed
        the file. A new chain then names the event that is gone, and the verification shows that.
        """
        size = os.fstat(fd).st_size
        *lines, rest = os.pread(fd, MAX_READ_LINE_BYTES, max(0, size - MAX_READ_LINE_BYTES)).split(
            b"\n"
        )
        last = None
        while lines and (last := parse_position(lines[-1])) is None:
            rest = lines.pop() + b"\n" + rest
        if len(rest) > MAX_LINE_BYTES + 1 or (last is None and not is_possible_fragment(rest)):
            raise self._record_failure("this is not an audit trail; move the file away")
        if rest:
            os.ftruncate(fd, size - len(rest))
            _log.warning(
                "removed an unfinished line from the audit trail",
                extra={"path": self._location, "line": rest},
            )
        if (
            last is not None
            and last.chain == self._position.chain
            and not self._is_last_event_intact(fd)
        ):
            _log.error("the audit trail was changed", extra={"path": self._location})
            last = None
        before = self._position.head
        if last is None and before == GENESIS_DIGEST:  # this process has seen no line yet
            before = find_rotated_file_head(self._path)
        self._position = last or new_chain(before)

    def _is_last_event_intact(self, fd: int) -> bool:
        """Tell whether the last event that we knew is where it was."""
        _, end, _ = self._known_file_state
        begin = max(0, end - MAX_READ_LINE_BYTES)
        lines = os.pread(fd, end - begin, begin).split(b"\n")
        return len(lines) > 1 and lines[-1] == b"" and hash_line(lines[-2]) == self._position.head

    def _open(self) -> int:
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK
        try:
            self._fd = fd = os.open(self._path, flags, 0o600)
            if stat.S_ISREG(os.fstat(fd).st_mode):
                # Without this, a power cut could take a new file as a whole.
                directory = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    self._chown_to_directory_owner(fd, os.fstat(directory))
                    os.fsync(directory)
                finally:
                    os.close(directory)
                return fd
        except OSError as error:
            self._close()
            raise self._record_failure(error.strerror or type(error).__name__) from None
        self._close()
        raise self._record_failure('not a regular file (for standard output set path = "-")')

    def _chown_to_directory_owner(self, fd: int, folder: os.stat_result) -> None:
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


class StreamAuditTrail(_BaseAuditTrail):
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
        after: str = GENESIS_DIGEST,
    ) -> None:
        """Take a binary stream such as ``sys.stdout.buffer``.

        Its buffer is bypassed: it would write a refused line later.

        Args:
            where: what messages call it.
            after: the digest of the line from which the chain goes on.
        """
        super().__init__(where, instance, clock, after)
        self._name = f"{socket.gethostname()}:stdout:{self._position.chain}"
        stream.flush()
        self._stream = cast("BinaryIO", getattr(stream, "raw", stream))
        self._last_line_torn = False

    def append(self, event: Event) -> str:
        """Write one event and return its digest.

        Raises:
            AuditUnavailable: it could not be written, so the change must not happen.
        """
        with self._hold_thread_lock() as deadline:
            now = self._clock.now()
            line, place = encode_event(event, self._position, at=now, instance=self._instance)
            data = b"\n" * self._last_line_torn + line + b"\n"
            try:
                room = wait_until_writable(self._stream, deadline - self._clock.monotonic())
                count = self._stream.write(data) if room else 0
            except (OSError, ValueError) as error:  # ValueError: the stream is closed
                raise self._record_failure(getattr(error, "strerror", None) or str(error)) from None
            if not count:  # also None, from a stream that would block
                raise self._record_failure("its reader takes nothing")
            self._last_line_torn = count < len(data)
            if count < len(data) - 1:
                raise self._record_failure("only a part of a line could be written")
            self._position, self._last_failure = place, ""
            return place.head

    def check(self) -> None:
        """Find out whether the stream's reader takes an event now.

        Raises:
            AuditUnavailable: it does not.
        """
        with self._hold_thread_lock() as deadline:
            if not wait_until_writable(self._stream, deadline - self._clock.monotonic()):
                raise self._record_failure("its reader takes nothing")

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        """Return nothing: a stream cannot be read again."""
        return ()


def _file_state(fd: int) -> tuple[int, int, int]:
    file = os.fstat(fd)
    return file.st_ino, file.st_size, file.st_mtime_ns


def _scan_unsettled_intents(file: BinaryIO, size: int) -> tuple[UnsettledIntent, ...]:
    lines = iter_lines(file)
    if size > _MAX_INTENT_SCAN_BYTES:
        file.seek(size - _MAX_INTENT_SCAN_BYTES - 1)
        next(lines)
    waiting: dict[str, dict[str, Any]] = {}
    while file.tell() < size and (line := next(lines, b"")):
        record = parse_event(line.rstrip(b"\n")) or {}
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
