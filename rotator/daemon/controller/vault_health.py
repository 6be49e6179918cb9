"""Knows that Vault is away, so that not each target finds out by itself, again and again."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from rotator.core.formatting import format_age
from rotator.daemon.controller.state import DaemonState, Outage
from rotator.errors import ServiceError, TransientError, UnauthorizedError

_log = logging.getLogger(__name__)


class VaultOutageDetector:
    """Stops the work on all targets while Vault does not answer or refuses the login, and says so once."""

    def __init__(self, state: DaemonState, read: Callable[[], object]) -> None:
        """Prepare. `read` reads a document that every change needs."""
        self._state = state
        self._read_probe_document = read
        self._lock = threading.Lock()

    def handle_failure(self, error: ServiceError) -> None:
        """Find out whether a call failed because Vault is away. One thread asks for all."""
        if not isinstance(error, TransientError | UnauthorizedError):
            return
        with self._lock:
            if self._state.outage is None and (why := self._probe_outage_cause()) is not None:
                self._state.outage = Outage(self._state.clock.now(), why)
                _log.error("nothing is done until Vault answers again: %s", why)
            error.already_logged = self._state.outage is not None

    def check_recovery(self) -> bool:
        """Tell whether work goes on from now."""
        away = self._state.outage
        if away is None or self._probe_outage_cause() is not None:
            return False
        seconds = (self._state.clock.now() - away.since).total_seconds()
        _log.warning("Vault answers again, after %s", format_age(seconds))
        self._state.outage = None
        return True

    def _probe_outage_cause(self) -> str | None:
        try:
            self._read_probe_document()
        except (TransientError, UnauthorizedError) as error:
            return str(error)
        except ServiceError:
            return None  # it answers
        return None
