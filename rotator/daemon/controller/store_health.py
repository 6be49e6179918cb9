"""Detects outages of the store, so that targets do not each fail, retry and log on their own."""

import logging
import threading
from collections.abc import Callable
from copy import replace

from rotator.adapters.logs import tag_reason
from rotator.core.formatting import capitalize_first, format_age
from rotator.core.monitoring.alerts import classify_outage
from rotator.daemon.controller.state import DaemonState, Outage
from rotator.errors import OutcomeUnknownError, ServiceError, TransientError, UnauthorizedError

_log = logging.getLogger(__name__)


class StoreOutageDetector:
    """Sets `DaemonState.outage` while the store is unavailable or rejects the login.

    The start, each new kind of cause and the end are logged once. `_lock` is held during the probe in
    `handle_failure`, so that threads that fail together declare one outage. `check_recovery` needs
    no lock: only the recovery job calls it, and no other thread writes an outage that is set.
    """

    def __init__(self, state: DaemonState, read_probe_document: Callable[[], object]) -> None:
        """Create the detector.

        Args:
            read_probe_document: reads a document that every change needs. It must use an unwrapped
                port, or its failure would call `handle_failure` again and deadlock.
        """
        self._state = state
        self._read_probe_document = read_probe_document
        self._lock = threading.Lock()
        self._logged_kinds: set[str] = set()

    def handle_failure(self, error: ServiceError) -> None:
        """Probe the store after a failed call, and declare an outage if the probe fails too.

        Runs in the thread whose call failed. The probe distinguishes an outage from a problem with
        one path. During an outage, the error is marked so that it is not logged again.

        Only a transient error, an unconfirmed write or a rejected login is handled. No probe is made
        during a known outage.
        """
        if not isinstance(error, TransientError | OutcomeUnknownError | UnauthorizedError):
            return
        with self._lock:
            if self._state.outage is None and (cause := self._probe_outage_cause()) is not None:
                self._logged_kinds = {"", _classify_for_log(cause)}
                self._state.outage = Outage(self._state.clock.now(), str(cause), error=cause)
                self._log_cause("%s is unavailable, pausing all work: %s", cause)
            error.already_logged = self._state.outage is not None

    def check_recovery(self) -> bool:
        """Probe the store during an outage. If it responds, end the outage and return True.

        Returns False, without a probe, if there is no outage. A failed probe updates the cause,
        because a Vault that was down may come back sealed.
        """
        outage = self._state.outage
        if outage is None:
            return False
        if (cause := self._probe_outage_cause()) is not None:
            self._state.outage = replace(outage, cause=str(cause), error=cause)
            if (kind := _classify_for_log(cause)) not in self._logged_kinds:
                self._logged_kinds.add(kind)
                self._log_cause("%s is still unavailable: %s", cause)
            return False
        seconds = (self._state.clock.now() - outage.since).total_seconds()
        store = capitalize_first(self._state.store_title)
        _log.warning(
            "%s is available again after %s, resuming work",
            store,
            format_age(seconds),
            extra=tag_reason(outage.error),
        )
        self._state.outage = None
        return True

    def _log_cause(self, message: str, cause: ServiceError) -> None:
        # As text, because a login's error is shared, and may be marked as already logged.
        store = capitalize_first(self._state.store_title)
        _log.error(message, store, str(cause), extra=tag_reason(cause))

    def _probe_outage_cause(self) -> ServiceError | None:
        """Read the probe document, and return the error if it indicates an outage, or else None."""
        try:
            self._read_probe_document()
        except (TransientError, UnauthorizedError) as error:
            return error
        except ServiceError:
            return None  # any other error is a response, so the store is available
        return None


def _classify_for_log(cause: ServiceError) -> str:
    """Like `classify_outage`, but a refused connection and an untrusted certificate differ."""
    kind = classify_outage(cause)
    return cause.advice if kind == "unreachable" else kind
