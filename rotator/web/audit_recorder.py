"""Records audit events in memory: recent events for the status page, and counts for metrics."""

import threading
from collections import Counter, deque
from datetime import datetime

from rotator.adapters.audit import history
from rotator.core.ledger.edits import PromoteKey
from rotator.core.ledger.history import HistoryEntry
from rotator.core.ledger.model import AuditHead
from rotator.errors import AuditUnavailableError
from rotator.events import GRACE_STEP, Event, LedgerChange, Phase, Result, Resync
from rotator.ports import AuditSink, Clock, UnsettledIntent
from rotator.redaction import redact
from rotator.structs import Frozen, asdict

MAX_RECENT_EVENTS = 200
"""How many events are kept for the status page. One sentence there summarizes several events."""


class RecordedEvent(Frozen):
    """An audit event, and when it was written by the local clock."""

    at: datetime
    event: Event

    def to_record(self) -> history.AuditRecord:
        """Return the event's fields as the audit trail has them, with credentials redacted."""
        fields = {
            name: redact(value) if isinstance(value, str) else value
            for name, value in asdict(self.event).items()
        }
        return {**fields, "event": self.event.name, "ts": self.at.isoformat()}


class AuditRecorder:
    """An `AuditSink` that forwards events to another sink, and keeps statistics about them.

    Attributes:
        events: the most recent outcome events other than bookkeeping, newest first.
        steps: the number of finished steps, by event name and result.
        rotations: how many times a ledger recorded a new served key.
        failures: how many events could not be written.
        failing: why the last write or check failed, or None if the trail works again.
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
        self._has_last_write_failed = False
        self._lasting_failure: str | None = None
        """Why writes keep failing although checks pass, or None."""

    def append(self, event: Event) -> str:
        """Write an event to the wrapped sink, record the result, and return the line's digest."""
        try:
            head = self._sink.append(event)
        except AuditUnavailableError as error:
            with self._lock:
                self.failures += 1
                # A check writes nothing, so it misses a disk quota or a closed pipe. If a check has
                # passed between two failed writes, only a successful write shows a recovery.
                has_check_passed = self._has_last_write_failed and self.failing is None
                self._has_last_write_failed = True
                self.failing = redact(str(error))
                if has_check_passed or self._lasting_failure is not None:
                    self._lasting_failure = self.failing
            raise
        with self._lock:
            self._has_last_write_failed = False
            self.failing = self._lasting_failure = None
        if event.phase is Phase.OUTCOME:
            self._record_outcome(event)
        return head

    def _record_outcome(self, event: Event) -> None:
        """Add an outcome event to the recent events, and update the counters."""
        is_grace = event.op.endswith(f"/{GRACE_STEP}")
        with self._lock:
            if is_grace or not _is_bookkeeping(event):
                self.events.appendleft(RecordedEvent(self._clock.now(), event))
            if is_grace:  # It names the replaced key, but its write has been counted already.
                return
            if isinstance(event, Resync):
                self.resync = event
            if event.is_step and event.result is not None:
                self.steps[event.name, str(event.result)] += 1
            if isinstance(event, LedgerChange) and event.result is Result.DONE:
                self.rotations += event.change == PromoteKey.audit_name

    def build_history(self) -> list[HistoryEntry]:
        """Return the recent events in the words of ``rotator history``, newest first."""
        with self._lock:
            oldest_first = list(reversed(self.events))
        entries = history.build_history_entries(event.to_record() for event in oldest_first)
        return history.merge_related_entries(entries, {})[::-1]

    def check(self) -> None:
        """Check that the wrapped sink is writable, and update `failing`.

        Raises:
            AuditUnavailableError: the sink's check failed, or its writes keep failing.
        """
        try:
            self._sink.check()
        except AuditUnavailableError as error:
            self.failing = redact(str(error))
            raise
        with self._lock:
            self.failing = cause = self._lasting_failure
        if cause is not None:
            failure = AuditUnavailableError(cause)
            failure.already_logged = True  # by the write that failed
            raise failure

    def head(self) -> AuditHead:
        """Return the head of the wrapped sink's hash chain."""
        return self._sink.head()

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        """Return the wrapped sink's intents that have no outcome yet."""
        return self._sink.unsettled()


def _is_bookkeeping(event: Event) -> bool:
    """Return whether the history omits an event. Such events would soon displace all others."""
    if isinstance(event, LedgerChange) and event.result is Result.DONE:
        return event.change not in history.REPORTED_LEDGER_CHANGES
    return isinstance(event, Resync)
