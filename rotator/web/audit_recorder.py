"""Records audit events in memory: recent events for the status page, and counts for metrics."""

from __future__ import annotations

import threading
from collections import Counter, deque
from dataclasses import dataclass
from datetime import datetime

from rotator.core.ledger.edits import PromoteKey
from rotator.core.ledger.model import AuditHead
from rotator.errors import AuditUnavailableError
from rotator.events import Event, LedgerChange, Phase, Result, Resync
from rotator.ports import AuditSink, Clock, UnsettledIntent
from rotator.redaction import redact

MAX_RECENT_EVENTS = 20
"""How many events are kept for the status page."""


@dataclass(frozen=True, slots=True)
class RecordedEvent:
    """An audit event as the status page shows it.

    Attributes:
        at: when the event was written, by the local clock.
        details: a summary of the event's fields, with credentials redacted.
    """

    at: datetime
    event: Event
    details: str


class AuditRecorder:
    """An `AuditSink` that forwards events to another sink, and keeps statistics about them.

    Attributes:
        events: the most recent outcome events, newest first.
        steps: the number of finished steps, by event name and result.
        rotations: how many times a ledger recorded a new served key.
        failures: how many events could not be written.
        failing: why the last write or check failed, or None if it succeeded.
        resync: the event of the last complete resync, or None.
    """

    def __init__(self, sink: AuditSink, clock: Clock) -> None:
        self._sink = sink
        self._clock = clock
        self._lock = threading.Lock()
        self.events: deque[RecordedEvent] = deque(maxlen=MAX_RECENT_EVENTS)
        self.steps: Counter[tuple[str, str]] = Counter()
        self.rotations = 0
        self.failures = 0
        self.failing: str | None = None
        self.resync: Resync | None = None

    def append(self, event: Event) -> str:
        """Write an event to the wrapped sink, record the result, and return the line's digest."""
        try:
            head = self._sink.append(event)
        except AuditUnavailableError as error:
            with self._lock:
                self.failures += 1
                self.failing = redact(str(error))
            raise
        self.failing = None
        if event.phase is Phase.OUTCOME:
            self._record_outcome(event)
        return head

    def _record_outcome(self, event: Event) -> None:
        """Add an outcome event to the recent events, and update the counters."""
        recorded = RecordedEvent(self._clock.now(), event, redact(_format_event_details(event)))
        with self._lock:
            self.events.appendleft(recorded)
            if isinstance(event, Resync):
                self.resync = event
            if event.is_step and event.result is not None:
                self.steps[event.name, str(event.result)] += 1
            if isinstance(event, LedgerChange) and event.result is Result.DONE:
                self.rotations += event.change == PromoteKey.audit_name

    def check(self) -> None:
        """Check that the wrapped sink is writable, and update `failing`."""
        try:
            self._sink.check()
        except AuditUnavailableError as error:
            self.failing = redact(str(error))
            raise
        self.failing = None

    def head(self) -> AuditHead:
        """Return the head of the wrapped sink's hash chain."""
        return self._sink.head()

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        """Return the wrapped sink's intents that have no outcome yet."""
        return self._sink.unsettled()


def _format_event_details(event: Event) -> str:
    """Return a resync's key counts, or the values of another event's descriptive fields."""
    if isinstance(event, Resync):
        return f"{event.keys} keys, {event.orphans} orphans, {event.foreign} foreign"
    names = ("change", "error", "detail", "command", "mode", "share")
    return " ".join(str(value) for name in names if (value := getattr(event, name, None)))
