"""Hears what is written to the audit trail: the last events for the page, counts for the metrics."""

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
"""How many events are remembered for the page."""


@dataclass(frozen=True, slots=True)
class RecordedEvent:
    """An event of the audit trail.

    Attributes:
        at: when it was written, by the local clock.
        details: its details, without anything that looks like a credential.
    """

    at: datetime
    event: Event
    details: str


class AuditRecorder:
    """An audit trail that passes events on to another one, and remembers them.

    Attributes:
        events: the last outcomes, the newest first.
        steps: how many steps ended, by event and result.
        rotations: how many keys took over, as their ledgers say.
        failures: how many events could not be written.
        failing: why the last event could not be written, or None.
        resync: the last complete resync, or None.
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
        heard = RecordedEvent(self._clock.now(), event, redact(_format_event_details(event)))
        with self._lock:
            self.events.appendleft(heard)
            if isinstance(event, Resync):
                self.resync = event
            if event.is_step and event.result is not None:
                self.steps[event.name, str(event.result)] += 1
            if isinstance(event, LedgerChange) and event.result is Result.DONE:
                self.rotations += event.change == PromoteKey.audit_name

    def check(self) -> None:
        try:
            self._sink.check()
        except AuditUnavailableError as error:
            self.failing = redact(str(error))
            raise
        self.failing = None

    def head(self) -> AuditHead:
        return self._sink.head()

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        return self._sink.unsettled()


def _format_event_details(event: Event) -> str:
    if isinstance(event, Resync):
        return f"{event.keys} keys, {event.orphans} orphans, {event.foreign} foreign"
    names = ("change", "error", "detail", "command", "mode", "share")
    return " ".join(str(found) for name in names if (found := getattr(event, name, None)))
