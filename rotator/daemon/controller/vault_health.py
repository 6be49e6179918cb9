"""Knows that Vault is away, so that not each target finds out by itself, again and again."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from rotator.core.formatting import span
from rotator.daemon.controller.state import Away, State
from rotator.errors import ServiceError, Transient, Unauthorised

_log = logging.getLogger(__name__)


class VaultWatch:
    """Stops the work on all targets while Vault does not answer or refuses the login, and says so once."""

    def __init__(self, state: State, read: Callable[[], object]) -> None:
        """Prepare. `read` reads a document that every change needs."""
        self._state = state
        self._read = read
        self._lock = threading.Lock()

    def failed(self, error: ServiceError) -> None:
        """Find out whether a call failed because Vault is away. One thread asks for all."""
        if not isinstance(error, Transient | Unauthorised):
            return
        with self._lock:
            if self._state.vault_away is None and (why := self._why()) is not None:
                self._state.vault_away = Away(self._state.clock.now(), why)
                _log.error("nothing is done until Vault answers again: %s", why)
            error.told = self._state.vault_away is not None

    def is_back(self) -> bool:
        """Tell whether work goes on from now."""
        away = self._state.vault_away
        if away is None or self._why() is not None:
            return False
        seconds = (self._state.clock.now() - away.since).total_seconds()
        _log.warning("Vault answers again, after %s", span(seconds))
        self._state.vault_away = None
        return True

    def _why(self) -> str | None:
        try:
            self._read()
        except (Transient, Unauthorised) as error:
            return str(error)
        except ServiceError:
            return None  # it answers
        return None
