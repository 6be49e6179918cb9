"""The audit file sink: durability, concurrent writers, log rotation, torn lines and full disks."""

import fcntl
import os
import socket
import stat
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import NoneType

import pytest

from rotator.adapters.audit import FileAuditTrail
from rotator.adapters.audit.findings import AuditFindingKind
from rotator.adapters.audit.format import (
    GENESIS_DIGEST,
    MAX_LINE_BYTES,
    ChainPosition,
    dump_canonical_json,
    hash_line,
    new_chain,
)
from rotator.adapters.clock import SystemClock
from rotator.core.ledger.model import AuditHead
from rotator.errors import AuditUnavailableError
from rotator.ports import AuditSink, UnsettledIntent
from tests.integration.adapters.audit.full_disk import file_size_limit
from tests.support.clock import TickingClock
from tests.support.samples.audit_events import (
    HISTORY,
    START,
    attention_event,
    encode_trail,
    finding_kinds,
    intent,
    records,
    settled,
    verify_contents,
    verify_paths,
)
from tests.support.stand import eventually


def test_the_file_sink_implements_the_audit_sink_protocol(trail: FileAuditTrail) -> None:
    sink: AuditSink = trail
    head = sink.append(attention_event())
    assert sink.head().digest == head
    assert len(head) == 64


def test_the_file_is_readable_by_its_owner_only(trail: FileAuditTrail, path: Path) -> None:
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_line_is_on_the_disk_before_append_returns(
    path: Path, clock: TickingClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is synced on every append, and the directory when the file is created."""
    synced: list[tuple[str, int]] = []

    def record(fd: int) -> None:
        kind = "directory" if stat.S_ISDIR(os.fstat(fd).st_mode) else "file"
        synced.append((kind, os.fstat(fd).st_size if kind == "file" else 0))

    monkeypatch.setattr(os, "fsync", record)
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    assert synced == [("directory", 0)]
    for _ in range(2):
        trail.append(attention_event())
        assert synced[-1] == ("file", path.stat().st_size)
    assert len(synced) == 3


def test_a_second_process_continues_the_same_chain(path: Path, clock: TickingClock) -> None:
    first, other = (FileAuditTrail(path, instance="prod", clock=clock) for _ in range(2))
    for _ in range(3):
        first.append(attention_event())
        other.append(attention_event())
    assert len({record["chain"] for record in records(path)}) == 1
    assert verify_paths(path).findings == ()


def test_processes_continue_the_chain_after_an_overlong_line_from_0_1_0(
    path: Path, clock: TickingClock
) -> None:
    """0.1.0 wrote texts of up to 1,000 characters, and each may need six bytes."""
    line = encode_trail((attention_event("$"),)).replace(b"$", b"\\u6f22" * 1000)
    assert len(line) > MAX_LINE_BYTES
    path.write_bytes(line)
    daemon, command = (FileAuditTrail(path, instance="prod", clock=clock) for _ in range(2))
    daemon.unsettled()
    command.append(attention_event())
    daemon.append(attention_event())
    assert verify_contents(path.read_bytes()).findings == ()


def test_threads_may_share_one_trail(trail: FileAuditTrail, path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        heads = list(pool.map(lambda _: trail.append(attention_event()), range(80)))
    assert len(set(heads)) == 80
    report = verify_contents(path.read_bytes(), heads=tuple(heads))
    assert report.findings == ()
    assert report.lines == 80


@pytest.mark.parametrize("sync_error", [None, OSError(5, "Input/output error")])
def test_events_of_waiting_threads_are_synced_to_disk_in_one_batch(
    trail: FileAuditTrail, path: Path, monkeypatch: pytest.MonkeyPatch, sync_error: OSError | None
) -> None:
    started = threading.Event()
    syncs: list[int] = []

    def sync(fd: int) -> None:
        syncs.append(fd)
        if not started.is_set():
            started.set()
            eventually(lambda: len(trail._pending_events) == 3, "the others wait")
        elif sync_error:
            raise sync_error

    monkeypatch.setattr(os, "fsync", sync)
    with ThreadPoolExecutor(4) as pool:
        first = pool.submit(trail.append, attention_event())
        assert started.wait(60)
        others = [pool.submit(trail.append, attention_event()) for _ in range(3)]
    assert len(syncs) == (3 if sync_error else 2)  # One more sync follows the rollback.
    assert {type(future.exception()) for future in others} == {
        AuditUnavailableError if sync_error else NoneType
    }
    assert verify_contents(path.read_bytes(), heads=(first.result(),)).lines == (
        1 if sync_error else 4
    )


def test_the_trail_is_named_by_host_and_path(trail: FileAuditTrail, path: Path) -> None:
    name = f"{socket.gethostname()}:{path}"
    assert trail.head() == AuditHead(name, GENESIS_DIGEST)
    head = trail.append(attention_event())
    assert trail.head() == AuditHead(name, head)


# --- log rotation ---------------------------------------------------------------------------------


def test_after_a_file_is_renamed_the_new_file_links_to_its_head(
    trail: FileAuditTrail, path: Path
) -> None:
    head = trail.append(attention_event())
    old = path.with_suffix(".1")
    path.rename(old)
    trail.append(attention_event())
    assert (records(path)[0]["prev"], records(path)[0]["seq"]) == (head, 1)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    for order in ((old, path), (path, old)):
        assert verify_paths(*order).findings == ()
    assert finding_kinds(verify_paths(path)) == [("a:1", AuditFindingKind.EARLIER)]


def test_a_process_that_begins_a_file_continues_the_newest_renamed_one(
    path: Path, clock: TickingClock
) -> None:
    """Otherwise, with cron instead of a daemon, a deleted file would leave no detectable gap."""
    files = []
    for number in range(3):
        trail = FileAuditTrail(path, instance="prod", clock=clock)
        trail.append(attention_event())
        trail.append(attention_event())
        trail.close()
        files.append(path.rename(path.with_name(f"{path.name}-{number}")))
    assert verify_paths(*files).findings == ()
    assert finding_kinds(verify_paths(files[0], files[2])) == [("b:1", AuditFindingKind.GAP)]


def test_processes_that_share_a_renamed_file_share_the_new_one(
    path: Path, clock: TickingClock
) -> None:
    """The new file links to the last line of the old one, even if another process wrote it."""
    first, other = (FileAuditTrail(path, instance="prod", clock=clock) for _ in range(2))
    first.append(attention_event())
    head = other.append(attention_event())
    path.rename(path.with_suffix(".1"))
    first.append(attention_event())
    other.append(attention_event())
    assert records(path)[0]["prev"] == head
    assert [record["seq"] for record in records(path)] == [1, 2]
    assert verify_paths(path, path.with_suffix(".1")).findings == ()


def test_a_new_file_is_detected_even_if_size_and_mtime_match_the_old_one(
    path: Path, clock: TickingClock
) -> None:
    first, other = (FileAuditTrail(path, instance="prod", clock=clock) for _ in range(2))
    first.append(attention_event())
    old = path.with_suffix(".1")
    path.rename(old)
    other.append(attention_event())
    assert path.stat().st_size == old.stat().st_size
    os.utime(path, ns=(0, old.stat().st_mtime_ns))
    first.append(attention_event())
    assert [record["seq"] for record in records(path)] == [1, 2]
    assert verify_paths(old, path).findings == ()


def test_a_closed_trail_is_opened_again(trail: FileAuditTrail, path: Path) -> None:
    trail.append(attention_event())
    trail.close()
    trail.append(attention_event())
    assert [record["seq"] for record in records(path)] == [1, 2]


def test_a_file_truncated_in_place_continues_from_its_old_head(
    trail: FileAuditTrail, path: Path
) -> None:
    head = trail.append(attention_event())
    copy = path.with_suffix(".1")
    copy.write_bytes(path.read_bytes())
    os.truncate(path, 0)
    trail.append(attention_event())
    assert records(path)[0]["prev"] == head
    assert verify_paths(copy, path).findings == ()


def test_a_renamed_file_with_a_torn_end_is_linked_by_its_last_whole_line(
    trail: FileAuditTrail, path: Path, clock: TickingClock
) -> None:
    head = trail.append(attention_event())
    FileAuditTrail(path, instance="prod", clock=clock).append(attention_event())
    old = path.with_suffix(".1")
    path.rename(old)
    os.truncate(old, old.stat().st_size - 10)
    trail.append(attention_event())
    assert records(path)[0]["prev"] == head
    assert verify_paths(old, path).findings == ()


def without_line(path: Path, number: int) -> bytes:
    """Return the file without one line, and with the chain recomputed as a forger would."""
    position, lines = new_chain(), b""
    for record in [entry for entry in records(path) if entry["seq"] != number]:
        line = dump_canonical_json({**record, "seq": position.seq + 1, "prev": position.head})
        position = ChainPosition(record["chain"], position.seq + 1, hash_line(line))
        lines += line + b"\n"
    return lines


@pytest.mark.parametrize("how", ["in place", "renamed", "continued", "cut"])
def test_appending_to_a_forged_file_does_not_hide_the_forgery(
    how: str, trail: FileAuditTrail, path: Path, clock: TickingClock
) -> None:
    for event in (attention_event("one"), attention_event("two"), attention_event("three")):
        head = trail.append(event)
    forged = without_line(path, 3 if how == "cut" else 2)
    if how == "renamed":
        path.unlink()
    path.write_bytes(forged)
    if how == "continued":
        FileAuditTrail(path, instance="prod", clock=clock).append(
            attention_event("of another process")
        )
    trail.unsettled()
    trail.append(attention_event("four"))
    assert records(path)[-1]["prev"] == head, "the line that is no longer there"
    assert AuditFindingKind.TAMPERED in {problem.kind for problem in verify_paths(path).problems}


# --- a sink that cannot write --------------------------------------------------------------------


@pytest.mark.parametrize("make", ["directory", "fifo", "device", "no directory", "link to itself"])
def test_a_path_that_cannot_be_an_audit_file_is_rejected_on_open(
    make: str, tmp_path: Path, clock: TickingClock
) -> None:
    path = tmp_path / "audit.jsonl"
    if make == "directory":
        path.mkdir()
    elif make == "fifo":
        os.mkfifo(path)
    elif make == "device":
        path = Path("/dev/null")
    elif make == "no directory":
        path = tmp_path / "absent" / "audit.jsonl"
    else:
        path.symlink_to(path)
    with pytest.raises(AuditUnavailableError, match=str(path)) as caught:
        FileAuditTrail(path, instance="prod", clock=clock)
    assert caught.value.__cause__ is None
    assert "\n" not in str(caught.value)


def test_append_fails_while_the_directory_is_missing_and_then_resumes(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    folder.mkdir()
    path = folder / "audit.jsonl"
    trail = FileAuditTrail(path, instance="prod", clock=TickingClock())
    head = trail.append(attention_event())
    folder.rename(tmp_path / "moved")
    with pytest.raises(AuditUnavailableError, match="No such file"):
        trail.append(attention_event())
    folder.mkdir()
    trail.append(attention_event())
    assert records(path)[0]["prev"] == head


@pytest.mark.parametrize(
    "content",
    [
        b'instance = "prod"\n',
        b"root",
        b"\0" * 100_000,
        b"x" * MAX_LINE_BYTES * 2,
        encode_trail() + b"x" * MAX_LINE_BYTES * 2,
        encode_trail() + b"a line that somebody wrote\n" * 200,
    ],
)
def test_a_file_that_is_not_an_audit_trail_is_not_modified(
    path: Path, clock: TickingClock, content: bytes
) -> None:
    path.write_bytes(content)
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    with pytest.raises(AuditUnavailableError, match="not an audit trail"):
        trail.append(attention_event())
    assert path.read_bytes() == content


@pytest.mark.parametrize("name", ["damaged", "audit.jsonl.1"])
def test_the_chain_continues_in_a_new_file_once_a_damaged_file_is_moved_away(path, clock, name):
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    head = trail.append(attention_event())
    content = path.read_bytes() + bytes(8192)
    path.write_bytes(content)
    with pytest.raises(AuditUnavailableError, match="move the file away"):
        trail.check()
    moved = path.rename(path.with_name(name))
    trail.check()
    trail.append(attention_event())
    assert [record["prev"] for record in records(path)] == [head]
    assert moved.read_bytes() == content


def test_a_lock_held_by_another_process_fails_appends_and_is_logged_once(
    path: Path, clock: TickingClock
) -> None:
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    for number in (1, 2):
        notifications = []
        with path.open("rb") as other:
            fcntl.flock(other, fcntl.LOCK_EX)
            for _ in range(2):
                with pytest.raises(AuditUnavailableError, match="held its lock for 10 s") as caught:
                    trail.append(attention_event())
                notifications.append(caught.value.already_logged)
        assert notifications == [False, True]
        trail.append(attention_event())
        assert verify_paths(path).lines == number
    assert clock.elapsed >= 40


class BlockingClock(TickingClock):
    """A clock whose `sleep()` blocks until the test sets `wake`."""

    def __init__(self) -> None:
        super().__init__()
        self.asleep, self.wake = threading.Event(), threading.Event()

    def sleep(self, seconds: float) -> None:
        self.asleep.set()
        self.wake.wait(60)
        super().sleep(seconds)


def test_threads_share_one_lock_timeout_instead_of_waiting_in_turn(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = BlockingClock()
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    with path.open("rb") as other, ThreadPoolExecutor(1) as pool:
        fcntl.flock(other, fcntl.LOCK_EX)
        first = pool.submit(trail.append, attention_event())
        assert clock.asleep.wait(60)
        monkeypatch.setattr(trail, "_timeout_seconds", 0.01)
        for step in (lambda: trail.append(attention_event()), trail.unsettled):
            with pytest.raises(AuditUnavailableError, match="waiting for another thread"):
                step()
        trail.close()
        fcntl.flock(other, fcntl.LOCK_UN)
        clock.wake.set()
        assert first.result(60) == trail.head().digest
    assert verify_paths(path).lines == 1


def test_a_partial_write_is_rolled_back_and_the_append_fails(
    trail: FileAuditTrail, path: Path
) -> None:
    head = trail.append(attention_event())
    before = path.read_bytes()
    for room in (0, 1, 100):
        with (
            file_size_limit(len(before) + room),
            pytest.raises(AuditUnavailableError, match="File too large"),
        ):
            trail.append(attention_event())
        assert path.read_bytes() == before
        assert trail.head().digest == head
    trail.append(attention_event())
    report = verify_contents(path.read_bytes(), heads=(head,))
    assert (report.findings, report.lines) == ((), 2)


def test_a_partial_write_that_cannot_be_rolled_back_is_removed_by_the_next_append(
    trail: FileAuditTrail, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trail.append(attention_event())
    size = path.stat().st_size

    def refuse(fd: int, length: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patched, file_size_limit(size + 50):
        patched.setattr(os, "ftruncate", refuse)
        with pytest.raises(AuditUnavailableError):
            trail.append(attention_event())
    assert path.stat().st_size == size + 50
    assert finding_kinds(verify_paths(path)) == [("a:2", AuditFindingKind.TORN)]
    trail.append(attention_event())
    assert (verify_paths(path).findings, verify_paths(path).lines) == ((), 2)


def test_a_failed_fsync_rolls_back_the_line_and_the_append_fails(
    trail: FileAuditTrail, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trail.append(attention_event())
    before = path.read_bytes()

    def fail(fd: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", fail)
        with pytest.raises(AuditUnavailableError, match="Input/output error"):
            trail.append(attention_event())
    assert path.read_bytes() == before
    trail.append(attention_event())
    assert verify_paths(path).findings == ()


# --- intents without an outcome ------------------------------------------------------------------


def test_intents_without_an_outcome_are_found_whichever_process_wrote_them(
    path: Path, clock: TickingClock
) -> None:
    path.write_bytes(encode_trail((*HISTORY, intent("c4/disable"), intent("c5/disable"))))
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    trail.append(intent("c6/delete", None))
    trail.append(settled("c4/disable"))
    intents = trail.unsettled()
    assert [pending.op for pending in intents] == ["c5/disable", "c6/delete"]
    assert intents[0] == UnsettledIntent(
        op="c5/disable",
        target="billing-api",
        key_hash="1f" * 32,
        at=intents[0].at,
    )
    assert intents[0].at > START
    assert intents[0].at.tzinfo is not None
    trail.append(attention_event())


def test_invalid_lines_do_not_hide_the_intents_around_them(path: Path, clock: TickingClock) -> None:
    bad = encode_trail((intent("c/disable"),)).replace(b"2026-08", b"2026-99")
    data = encode_trail((intent("a/disable"),)) + b'junk\n{"op":[]}\n' + bad
    path.write_bytes(data + encode_trail((intent("b/disable"),)) + b'{"torn')
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    assert [pending.op for pending in trail.unsettled()] == ["a/disable", "b/disable"]


def test_only_the_end_of_a_very_long_file_is_searched(
    path: Path, clock: TickingClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    trail.append(intent("old/disable"))
    cut = path.stat().st_size
    trail.append(intent("new/disable"))
    new = path.stat().st_size - cut
    for limit, expected in ((new, ["new/disable"]), (new - 1, []), (new + 1, ["new/disable"])):
        monkeypatch.setattr("rotator.adapters.audit.writer._MAX_INTENT_SCAN_BYTES", limit)
        assert [pending.op for pending in trail.unsettled()] == expected


# --- crashes -------------------------------------------------------------------------------------

WRITER = textwrap.dedent("""
    import sys
    from rotator.adapters.audit import FileAuditTrail
    from rotator.adapters.clock import SystemClock
    from tests.support.samples.audit_events import attention_event
    trail = FileAuditTrail(sys.argv[1], instance="prod", clock=SystemClock())
    print("ready", flush=True)
    while True:
        print(trail.append(attention_event("x" * 900)), flush=True)
""")


@pytest.mark.slow
def test_two_processes_that_are_killed_while_they_write_leave_a_trail_that_verifies(
    path: Path,
) -> None:
    """Every chain head that a writer reported as durable must be in the file."""
    promised: set[str] = set()

    def run_writer_and_kill(lines: int) -> None:
        with subprocess.Popen(
            [sys.executable, "-c", WRITER, path], stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            heads = [process.stdout.readline().strip() for _ in range(lines)]
            process.kill()
            heads += process.stdout.read().split()
        promised.update(head for head in heads if len(head) == 64)

    for generation in range(6):
        pair = [
            threading.Thread(target=run_writer_and_kill, args=(3 + generation + i,))
            for i in range(2)
        ]
        for thread in pair:
            thread.start()
        for thread in pair:
            thread.join()
    FileAuditTrail(path, instance="prod", clock=SystemClock()).append(attention_event())
    report = verify_contents(path.read_bytes(), heads=tuple(promised))
    assert report.findings == ()
    assert len(promised) >= 6 * 7
    assert report.lines > len(promised)
