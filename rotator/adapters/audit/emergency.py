"""The audit trail of a command that stops a key which must not work any more."""

from __future__ import annotations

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
    """The file, and once nobody can wait for that any longer, a chain of its own on a stream.

    That chain goes on from the last line that was seen in the file. Ledgers remember only the file: what
    they name must be found there.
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
        """Try to open the file.

        Args:
            stream: takes the events that the file does not.
            tell: is called once, before the first of them.
            patience: for how long the file may fail.
        """
        self._fallback_stream, self._on_fallback, self._wait_budget = stream, tell, patience
        self._fallback_lock = threading.Lock()
        self._fallback_trail: StreamAuditTrail | None = None
        with suppress(AuditUnavailableError):  # the first event tries again
            super().__init__(path, instance=instance, clock=clock)

    def append(self, event: Event) -> str:
        """Write one event and return its digest.

        Raises:
            AuditUnavailable: neither takes it, so the change must not happen.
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
