"""Repeats a request that one of Vault's rate limit quotas has rejected (HTTP 429)."""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

from rotator.errors import TransientError
from rotator.ports import Clock
from rotator.wait_budget import WaitBudget

MAX_WAIT_SECONDS = 5.0
"""How long one request waits for the quota, whose interval is one second by default."""

_RETRY_SECONDS = 0.25
"""The pause between attempts. Vault sends ``Retry-After`` only if it is configured to."""

_FAIL_FAST_SECONDS = 30.0
"""After a wait in vain, nothing waits for this long, or each target would add its own wait."""


class QuotaThrottle:
    """Lets the threads of one client wait for the quota, in the order in which they were rejected.

    Without an order, a thread that gets through would use up the quota with its next requests,
    and the other threads would starve.
    """

    def __init__(self, clock: Clock, wait_budget: WaitBudget) -> None:
        self._clock = clock
        self._wait_budget = wait_budget
        self._queue: deque[int] = deque()
        self._queue_changed = threading.Condition()
        self._fail_fast_until = -inf

    def send[T](self, attempt: Callable[[], T], timeout: float) -> T:
        """Return the first result of `attempt` that is not a 429, or the last result.

        Writes are repeated too, because Vault applies a quota before it handles a request.
        """
        seconds = min(MAX_WAIT_SECONDS, timeout)
        if self._wait_budget.has_fallback:
            seconds = min(seconds, self._wait_budget.remaining_seconds)
        deadline = self._clock.monotonic() + seconds
        if self._queue:
            with self._take_turn(deadline):
                pass  # The first attempt is outside the turn, so that the queue can drain.
        result = attempt()
        if not _find_pause(result) or self._clock.monotonic() < self._fail_fast_until:
            return result
        with self._take_turn(deadline) as has_queued:
            if has_queued:  # the quota may have been renewed in the meantime
                result = attempt()
            while pause := _find_pause(result):
                if self._clock.monotonic() + pause > deadline:
                    self._fail_fast_until = self._clock.monotonic() + _FAIL_FAST_SECONDS
                    break
                self._clock.sleep(pause)
                result = attempt()
        return result

    @contextmanager
    def _take_turn(self, deadline: float) -> Iterator[bool]:
        """Wait for the earlier threads or the deadline, and yield whether there were any."""
        thread = threading.get_ident()
        with self._queue_changed:
            has_queued = bool(self._queue)
            self._queue.append(thread)
        try:
            with self._wait_budget.charge_wait():
                with self._queue_changed:
                    seconds = deadline - self._clock.monotonic()
                    self._queue_changed.wait_for(lambda: self._queue[0] == thread, seconds)
                yield has_queued
        finally:
            with self._queue_changed:
                self._queue.remove(thread)
                self._queue_changed.notify_all()


def _find_pause(result: object) -> float | None:
    """Return the seconds to wait if Vault itself sent a 429. A proxy's page proves nothing."""
    if isinstance(result, TransientError) and result.pauses_writes:
        return max(result.retry_after or 0.0, _RETRY_SECONDS)
    return None
