"""Limits the total time that an emergency command, such as `rotator leaked`, spends waiting.

Waits for the store, the audit trail, other processes and other targets all count against one
budget, so that several slow dependencies together delay disabling a key by only a few seconds.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

EMERGENCY_WAIT_SECONDS = 3.0
"""The wait budget of one emergency."""

_MIN_ATTEMPT_SECONDS = 0.5


class WaitBudget:
    """The seconds that remain for waiting, shared by everything that can delay an emergency.

    Unlike a deadline, a budget is not used up by useful work: only `charge_wait` reduces it. The
    default budget is unlimited.

    Attributes:
        has_fallback: whether the command can stop a leak without the store. If not, waiting for the
            store's rate limit is quicker than starting over, so the budget does not limit that wait.
    """

    def __init__(self, monotonic: Callable[[], float] = lambda: 0.0, seconds: float = inf) -> None:
        self._monotonic = monotonic
        self._charged_until = -inf
        self.remaining_seconds = seconds
        self.has_fallback = True

    def attempt_timeout(self, max_seconds: float) -> float:
        """Return the timeout for one attempt: the remaining budget, capped at `max_seconds`.

        Even with an exhausted budget the attempt gets a short timeout, because it may well succeed.
        """
        return min(max_seconds, max(_MIN_ATTEMPT_SECONDS, self.remaining_seconds))

    def refill(self) -> None:
        """Restore the full budget for the next emergency that the same command handles."""
        self.remaining_seconds = max(self.remaining_seconds, EMERGENCY_WAIT_SECONDS)

    @contextmanager
    def charge_wait(self, *, only_on_error: bool = False) -> Iterator[None]:
        """Return a context manager that subtracts the time spent in its block from the budget.

        With `only_on_error`, the time is charged only if the block raises. Time during which
        several threads wait concurrently is charged once.
        """
        started_at, should_charge = self._monotonic(), True
        try:
            yield
            should_charge = not only_on_error
        finally:
            if should_charge:
                # Skip the part of this wait that another thread has already charged.
                since, self._charged_until = max(started_at, self._charged_until), self._monotonic()
                self.remaining_seconds = max(
                    0.0, self.remaining_seconds - (self._charged_until - since)
                )
