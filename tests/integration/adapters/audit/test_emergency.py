"""In an emergency, an audit file that fails for 3 seconds is replaced by a fallback chain."""

import io
from pathlib import Path

import pytest

from rotator.adapters.audit import EmergencyAuditTrail, FileAuditTrail
from rotator.adapters.audit.findings import AuditFindingKind
from rotator.core.ledger.model import AuditHead
from rotator.errors import AuditUnavailableError
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS, WaitBudget
from tests.integration.adapters.audit.full_disk import file_size_limit
from tests.support.clock import TickingClock
from tests.support.samples.audit_events import (
    attention_event,
    finding_kinds,
    intent,
    outcome,
    verify_contents,
)


class BrokenPipe(io.BytesIO):
    """A pipe whose reader has exited."""

    def write(self, data: object, /) -> int:
        raise BrokenPipeError(32, "Broken pipe")


class Emergency:
    """An emergency audit trail, with its standard error and the failures that it reported."""

    def __init__(self, path: Path, clock: TickingClock, lines: io.BytesIO | None = None) -> None:
        self.lines = io.BytesIO() if lines is None else lines
        self.reported_errors: list[AuditUnavailableError] = []
        self.trail = EmergencyAuditTrail(
            path,
            instance="prod",
            clock=clock,
            stream=self.lines,
            tell=self.reported_errors.append,
            patience=WaitBudget(clock.monotonic, EMERGENCY_WAIT_SECONDS),
        )


def test_the_sink_switches_to_the_fallback_once_and_both_chains_verify(
    path: Path, clock: TickingClock
) -> None:
    emergency = Emergency(path, clock)
    emergency.trail.append(attention_event())
    head = emergency.trail.append(intent())
    with file_size_limit(path.stat().st_size):
        emergency.trail.append(outcome())
        assert clock.elapsed == pytest.approx(3, abs=0.2)
        emergency.trail.append(intent("c2/disable"))
    # The disk has space again, but the intent of this outcome is not in the file.
    emergency.trail.append(outcome("c2/disable"))
    assert clock.elapsed == pytest.approx(3, abs=0.2)
    assert len(emergency.reported_errors) == 1
    assert emergency.trail.head() == AuditHead(
        FileAuditTrail(path, instance="", clock=clock).head().trail, head
    )
    saved = verify_contents(b"rotator: save these\n" + emergency.lines.getvalue(), recording=True)
    assert (saved.problems, saved.lines, finding_kinds(saved)) == (
        (),
        3,
        [("a:2", AuditFindingKind.EARLIER)],
    )
    file = verify_contents(path.read_bytes(), heads=(head,))
    assert (file.problems, file.lines) == ((), 2)


def test_a_file_that_recovers_within_3_seconds_receives_all_events(
    path: Path, clock: TickingClock
) -> None:
    path.mkdir()
    emergency = Emergency(path, clock)
    sleep = clock.sleep

    def sleep_and_repair(seconds: float) -> None:
        sleep(seconds)
        if clock.elapsed > 2 and path.is_dir():
            path.rmdir()

    clock.sleep = sleep_and_repair  # type: ignore[method-assign]
    emergency.trail.append(attention_event())
    assert (emergency.reported_errors, emergency.lines.getvalue()) == ([], b"")
    assert verify_contents(path.read_bytes()).lines == 1


def test_the_fallback_chain_is_complete_if_the_file_cannot_be_opened(
    path: Path, clock: TickingClock
) -> None:
    path.mkdir()
    emergency = Emergency(path, clock)
    for event in (intent(), outcome()):
        emergency.trail.append(event)
    assert "Is a directory" in str(emergency.reported_errors[0])
    assert verify_contents(emergency.lines.getvalue(), recording=True).findings == ()


def test_append_fails_if_the_fallback_stream_is_unavailable_too(
    path: Path, clock: TickingClock
) -> None:
    path.mkdir()
    emergency = Emergency(path, clock, BrokenPipe())
    with pytest.raises(AuditUnavailableError, match="on standard error"):
        emergency.trail.append(intent())
