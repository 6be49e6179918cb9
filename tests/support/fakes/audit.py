"""An in-memory audit trail that outlives the simulated processes that write to it."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime

from rotator.core.ledger.model import AuditHead
from rotator.events import Event, Phase
from rotator.ports import UnsettledIntent
from tests.support.fakes.faults import Faults


@dataclass
class FakeTrail:
    """The contents of the audit trail. Direct access bypasses fault injection.

    Attributes:
        now: the clock that timestamps events.
        lines: every event with its timestamp.
        last_event_by_writer: the most recent event of each writing process.
        on_append: called with each event after it was written.
    """

    now: Callable[[], datetime]
    lines: list[tuple[datetime, Event]] = field(default_factory=list)
    last_event_by_writer: dict[str, Event] = field(default_factory=dict)
    on_append: Callable[[Event], None] = lambda _: None

    def add(self, event: Event, writer: str = "") -> None:
        """Append one event."""
        self.lines.append((self.now(), event))
        self.last_event_by_writer[writer] = event
        self.on_append(event)

    def events(self, name: str, phase: Phase = Phase.OUTCOME) -> list[Event]:
        """Return all events with the given name and phase."""
        return [event for _, event in self.lines if (event.name, event.phase) == (name, phase)]

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        """Return the intents that have no outcome with the same `op`."""
        closed = {event.op for _, event in self.lines if event.phase is Phase.OUTCOME}
        return tuple(
            UnsettledIntent(event.op, event.target, event.key_hash, at)
            for at, event in self.lines
            if event.phase is Phase.INTENT and event.op not in closed
        )


class FakeAudit:
    """Implements `rotator.ports.AuditSink` over a `FakeTrail`, with fault injection."""

    def __init__(self, trail: FakeTrail, faults: Faults, writer: str = "") -> None:
        self.trail = trail
        self._faults = faults
        self._writer = writer

    def append(self, event: Event) -> str:
        def write() -> str:
            self.trail.add(event, self._writer)
            return self.head().digest

        return self._faults.call("audit", "append", write, is_write=True)

    def check(self) -> None:
        self._faults.call("audit", "check", lambda: None, is_write=False)

    def head(self) -> AuditHead:
        digest = hashlib.sha256(str(len(self.trail.lines)).encode()).hexdigest()
        return AuditHead("trail", digest)

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        return self.trail.unsettled()
