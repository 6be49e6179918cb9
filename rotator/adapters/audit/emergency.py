"""The audit trail of a command that stops a key which must not work any more."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO

from rotator.adapters.audit.writer import PATIENCE, FileAuditTrail, StreamAuditTrail
from rotator.errors import AuditUnavailable
from rotator.events import Event
from rotator.ports import Clock
from rotator.wait_budget import Patience

_PAUSE = 0.2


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
        tell: Callable[[AuditUnavailable], None],
        patience: Patience,
    ) -> None:
        """Try to open the file.

        Args:
            stream: takes the events that the file does not.
            tell: is called once, before the first of them.
            patience: for how long the file may fail.
        """
        self._stream, self._tell, self._failing = stream, tell, patience
        self._switching = threading.Lock()
        self._chain: StreamAuditTrail | None = None
        with suppress(AuditUnavailable):  # the first event tries again
            super().__init__(path, instance=instance, clock=clock)

    def append(self, event: Event) -> str:
        """Write one event and return its digest.

        Raises:
            AuditUnavailable: neither takes it, so the change must not happen.
        """
        while self._chain is None:
            self._patience = self._failing.for_one(PATIENCE)
            try:
                with self._failing.waiting(in_vain=True):
                    return super().append(event)
            except AuditUnavailable as error:
                if self._failing.left >= _PAUSE:
                    with self._failing.waiting():
                        self._clock.sleep(_PAUSE)
                else:
                    self._switch(error)
        return self._chain.append(event)

    def _switch(self, error: AuditUnavailable) -> None:
        with self._switching:
            if self._chain is None:
                self._tell(error)
                self._chain = StreamAuditTrail(
                    self._stream,
                    instance=self._instance,
                    clock=self._clock,
                    where="on standard error",
                    after=self._last.head,
                )
