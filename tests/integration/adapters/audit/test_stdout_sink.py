"""The audit sink that writes to standard output."""

import fcntl
import io
import os
import subprocess
import sys

import pytest

from rotator.adapters.audit import StreamAuditTrail
from rotator.adapters.audit.findings import AuditFindingKind
from rotator.adapters.audit.format import GENESIS_DIGEST
from rotator.adapters.clock import SystemClock
from rotator.errors import AuditUnavailableError
from rotator.pipes import ATOMIC_WRITE_BYTES
from rotator.ports import AuditSink
from tests.support.clock import TickingClock
from tests.support.paths import ROOT
from tests.support.samples.audit_events import (
    HISTORY,
    attention_event,
    encode_trail,
    finding_kinds,
    intent,
    lines_of,
    verify_contents,
)


class LimitedStream(io.BytesIO):
    """A stream that accepts `room` more bytes, and then none."""

    room = 0

    def write(self, data: bytes, /) -> int:  # type: ignore[override]
        taken = super().write(data[: self.room])
        self.room -= taken
        return taken


def test_each_process_writes_a_chain_of_its_own() -> None:
    first, other = encode_trail(HISTORY, "a" * 16), encode_trail(HISTORY, "b" * 16)
    logged = b'{"timestamp":"2026-08-24T03:00:00.000Z","level":"info","event":"started"}\n'
    mixed = b"".join(
        part
        for pair in zip(lines_of(first), lines_of(other), strict=True)
        for part in (*pair, logged)
    )
    assert verify_contents(mixed, recording=True).findings == ()
    assert verify_contents(mixed).problems
    lines = lines_of(mixed)
    for gone in range(len(lines) - 3):
        rest = verify_contents(b"".join(lines[:gone] + lines[gone + 1 :]), recording=True)
        if lines[gone] == logged:
            assert rest.findings == ()
        elif gone < 2:  # A log may start in the middle of a chain.
            assert finding_kinds(rest)[0][1] is AuditFindingKind.EARLIER
        else:
            assert finding_kinds(rest)[0][1] is AuditFindingKind.TAMPERED


def test_the_stream_sink_implements_the_protocol_and_reports_no_unsettled_intents() -> None:
    trail = StreamAuditTrail(io.BytesIO(), instance="prod", clock=TickingClock())
    sink: AuditSink = trail
    assert sink.head().digest == GENESIS_DIGEST
    assert sink.append(intent()) == sink.head().digest
    assert sink.unsettled() == ()


@pytest.mark.parametrize("missing", [1, 2, 100, 10_000])
def test_a_partially_written_line_does_not_corrupt_the_next(missing: int) -> None:
    """An event that lacks only its newline counts as written."""
    stream = LimitedStream()
    trail = StreamAuditTrail(stream, instance="prod", clock=TickingClock())
    size = len(encode_trail((attention_event(),)))
    for _ in range(3):
        stream.room = size + 1  # The sink may write a newline first.
        trail.append(attention_event())
        stream.room = max(0, size - missing)
        if missing == 1:
            trail.append(attention_event())
        else:
            with pytest.raises(AuditUnavailableError, match="standard output"):
                trail.append(attention_event())
    report = verify_contents(stream.getvalue(), heads=(trail.head().digest,), recording=True)
    assert report.lines == (6 if missing == 1 else 3)
    assert [kind for _, kind in finding_kinds(report)] == [AuditFindingKind.TORN] * (
        3 if 1 < missing < size else 0
    )


def test_a_closed_pipe_fails_the_append() -> None:
    reader, writer = os.pipe()
    with os.fdopen(writer, "wb") as stream:
        trail = StreamAuditTrail(stream, instance="prod", clock=TickingClock())
        trail.append(attention_event())
        os.close(reader)
        with pytest.raises(AuditUnavailableError, match="Broken pipe"):
            trail.append(attention_event())


def test_a_stalled_reader_fails_appends_until_it_reads_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rotator.adapters.audit.writer.WRITE_TIMEOUT_SECONDS", 0.05)
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, ATOMIC_WRITE_BYTES)
    with os.fdopen(writer, "wb") as stream:
        trail = StreamAuditTrail(stream, instance="prod", clock=SystemClock())
        trail.append(attention_event())
        with pytest.raises(AuditUnavailableError, match="nothing is reading it"):
            trail.append(attention_event())
        read = os.read(reader, ATOMIC_WRITE_BYTES)
        head = trail.append(attention_event())
        read += os.read(reader, ATOMIC_WRITE_BYTES)
    os.close(reader)
    report = verify_contents(read, heads=(head,), recording=True)
    assert (report.findings, report.lines) == ((), 2)


def test_a_closed_stream_fails_the_append() -> None:
    stream = io.BytesIO()
    trail = StreamAuditTrail(stream, instance="prod", clock=TickingClock())
    stream.close()
    with pytest.raises(AuditUnavailableError, match="closed"):
        trail.append(attention_event())


def test_standard_output_carries_the_trail_and_nothing_is_left_in_its_buffer() -> None:
    code = (
        "import sys; from rotator.adapters.audit import StreamAuditTrail\n"
        "from rotator.adapters.clock import SystemClock\n"
        "from tests.support.samples.audit_events import attention_event\n"
        "trail = StreamAuditTrail(sys.stdout.buffer, instance='prod', clock=SystemClock())\n"
        "trail.append(attention_event()); trail.append(attention_event()); import os; os._exit(0)"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    report = verify_contents(result.stdout, recording=True)
    assert (report.findings, report.lines) == ((), 2)


@pytest.mark.slow
def test_the_lines_of_processes_that_share_a_pipe_never_mix() -> None:
    code = (
        "import sys; from rotator.adapters.audit import StreamAuditTrail\n"
        "from rotator.adapters.clock import SystemClock\n"
        "from tests.support.samples.audit_events import attention_event\n"
        "trail = StreamAuditTrail(sys.stdout.buffer, instance='prod', clock=SystemClock())\n"
        "for size in range(400): trail.append(attention_event('x' * size * 11))"
    )
    reader, writer = os.pipe()
    processes = [subprocess.Popen([sys.executable, "-c", code], stdout=writer) for _ in range(4)]
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        report = verify_contents(pipe.read(), recording=True)
    assert [process.wait() for process in processes] == [0] * 4
    assert (report.findings, report.lines) == ((), 1600)


def test_the_small_pipe_buffer_of_macos_limits_standard_output_but_not_files(tmp_path) -> None:
    program = """
import pathlib, select, sys
select.PIPE_BUF = 512
from rotator.adapters.audit.writer import FileAuditTrail, StreamAuditTrail
from rotator.adapters.clock import SystemClock
from tests.support.samples.audit_events import attention_event
event = attention_event("x" * 3000)
FileAuditTrail(pathlib.Path(sys.argv[1]), instance="main", clock=SystemClock()).append(event)
StreamAuditTrail(sys.stdout.buffer, instance="main", clock=SystemClock()).append(event)
"""
    file = tmp_path / "audit.jsonl"
    printed = subprocess.check_output([sys.executable, "-c", program, file], cwd=ROOT)
    assert 0 < len(printed) < 512
    assert "x" * 3000 in file.read_text()
