"""The audit trail of emergency commands, which must work even if the file is unwritable."""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO

from rotator.adapters.audit.writer import WRITE_TIMEOUT_SECONDS, FileAuditTrail, StreamAuditTrail
from rotator.errors import AuditUnavailableError
from rotator.events import Event
from rotator.ports import Clock
from rotator.wait_budget import WaitBudget

_RETRY_DELAY_SECONDS = 0.2


class EmergencyAuditTrail(FileAuditTrail):
    """Writes to the audit file, and falls back to a stream once the wait budget is used up.

    The fallback is a new chain that continues from the last line seen in the file. `head` keeps
    reporting the file's last line, because `audit verify --ledgers` must find every digest that a
    ledger records in the file.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        instance: str,
        clock: Clock,
        stream: BinaryIO,
        tell: Callable[[AuditUnavailableError], None],
        patience: WaitBudget,
    ) -> None:
        """Try to open the file. A failure is not raised.

        Args:
            stream: receives the events after the fallback.
            tell: is called once with the file's error, before the first event goes to the stream.
            patience: limits how long writing to the file is retried.
        """
        self._fallback_stream, self._on_fallback, self._wait_budget = stream, tell, patience
        self._fallback_lock = threading.Lock()
        self._fallback_trail: StreamAuditTrail | None = None
        with suppress(AuditUnavailableError):  # the first event tries again
            super().__init__(path, instance=instance, clock=clock)

    def append(self, event: Event) -> str:
        """Write one event to the file, or else to the fallback stream, and return its digest.

        Raises:
            AuditUnavailableError: the stream failed as well, so the change must not be made.
        """
        while self._fallback_trail is None:
            self._timeout_seconds = self._wait_budget.attempt_timeout(WRITE_TIMEOUT_SECONDS)
            try:
                with self._wait_budget.charge_wait(only_on_error=True):
                    return super().append(event)
            except AuditUnavailableError as error:
                if self._wait_budget.remaining_seconds >= _RETRY_DELAY_SECONDS:
                    with self._wait_budget.charge_wait():
                        self._clock.sleep(_RETRY_DELAY_SECONDS)
                else:
                    self._switch_to_fallback(error)
        return self._fallback_trail.append(event)

    def _switch_to_fallback(self, error: AuditUnavailableError) -> None:
        """Start the fallback chain, unless a concurrent thread has already done so."""
        with self._fallback_lock:
            if self._fallback_trail is None:
                self._on_fallback(error)
                self._fallback_trail = StreamAuditTrail(
                    self._fallback_stream,
                    instance=self._instance,
                    clock=self._clock,
                    where="on standard error",
                    after=self._position.head,
                )
