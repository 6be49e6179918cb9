"""Read-your-writes consistency on a cluster whose standbys serve reads.

OpenBao's standbys and Vault Enterprise's performance standbys can lag behind the active node. A
version older than one that this process has written or read is therefore first treated as a stale
read. If it stays older for `MAX_REPLICATION_LAG_SECONDS`, it is accepted: the secret was restored
from a backup or deleted.
"""

import threading
from collections.abc import Callable, Iterator

from rotator.ports import Clock, StoredVersion
from rotator.wait_budget import WaitBudget

MAX_REPLICATION_LAG_SECONDS = 3.0
"""Seconds for which a standby may be behind the active node."""

_INITIAL_RETRY_DELAY_SECONDS = 0.02
_MAX_RETRY_DELAY_SECONDS = 0.25


class ReadConsistency:
    """Tracks the newest known version of each path, and retries reads that return an older one."""

    def __init__(
        self, clock: Clock, wait_budget: WaitBudget, reconnect: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._wait_budget = wait_budget
        self._reconnect = reconnect
        self._lock = threading.Lock()
        self._newest_versions: dict[str, tuple[int, float]] = {}
        """For each path, the newest known version and the monotonic time when it became known."""

    def record(self, path: str, version: int) -> None:
        """Record the version that the active node has after our own write."""
        with self._lock:
            self._newest_versions[path] = version, self._clock.monotonic()

    def record_conflict(self, path: str, cas: int) -> None:
        """Record a failed check-and-set: a standby that still returns version `cas` is stale."""
        with self._lock:
            if self._expected_version(path) == cas:
                self._newest_versions[path] = cas + 1, self._clock.monotonic()

    def read[V: StoredVersion](
        self, path: str, fetch: Callable[[], V], version: int | None = None
    ) -> V:
        """Call `fetch` for the current or the given version, and retry while it is stale.

        If the retries run out, the stale result is returned, and the versions known for all paths
        are forgotten, because Vault may have been restored. A `version` other than the newest known
        one is not retried.
        """
        expected, started_at = self._expected_version(path), self._clock.monotonic()
        result = fetch()
        if version is not None and version != expected:
            return result  # an older version may be missing because Vault has pruned it
        retries = self.retries()
        while result.version < expected:
            if not next(retries, False):
                self._forget_versions_known_before(started_at)
                break
            result = fetch()
        with self._lock:
            # Compare again under the lock: another thread may have recorded a newer version.
            if result.version > self._expected_version(path):
                self._newest_versions[path] = result.version, self._clock.monotonic()
        return result

    def retries(self) -> Iterator[bool]:
        """Reconnect, pause and yield True before each retry, with exponential backoff.

        The retries end after `MAX_REPLICATION_LAG_SECONDS`, or when the wait budget is used up.
        """
        remaining, pause = MAX_REPLICATION_LAG_SECONDS, _INITIAL_RETRY_DELAY_SECONDS
        while (seconds := min(pause, remaining, self._wait_budget.remaining_seconds)) > 0:
            started_at = self._clock.monotonic()
            self._reconnect()  # a new connection may reach a node that is up to date
            with self._wait_budget.charge_wait():
                self._clock.sleep(seconds)
            yield True
            remaining -= max(seconds, self._clock.monotonic() - started_at)
            pause = min(2 * pause, _MAX_RETRY_DELAY_SECONDS)

    def _expected_version(self, path: str) -> int:
        """Return the newest version that this process knows a path to have, or 0 if none."""
        return self._newest_versions.get(path, (0, 0.0))[0]

    def _forget_versions_known_before(self, cutoff: float) -> None:
        """Forget every version that was known before a wait that timed out.

        A restore sets all paths back together, and waiting for each of 10,000 paths would take
        hours.
        """
        with self._lock:
            self._newest_versions = {
                path: known for path, known in self._newest_versions.items() if known[1] > cutoff
            }
