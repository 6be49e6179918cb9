"""How long an emergency waits in all: for Vault, the audit trail, other processes and other targets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

EMERGENCY_WAIT_SECONDS = 3.0
"""Seconds."""

_MIN_ATTEMPT_SECONDS = 0.5


class WaitBudget:
    """Seconds that are left to wait. Whatever keeps an emergency waiting takes from the same ones."""

    def __init__(self, monotonic: Callable[[], float] = lambda: 0.0, seconds: float = inf) -> None:
        self._monotonic = monotonic
        self._charged_until = -inf
        self.remaining_seconds = seconds

    def attempt_timeout(self, most: float) -> float:
        """Return the seconds that one attempt may take: a moment at least, since it may go well."""
        return min(most, max(_MIN_ATTEMPT_SECONDS, self.remaining_seconds))

    def refill(self) -> None:
        """Give the next emergency of the same command the whole time again."""
        self.remaining_seconds = max(self.remaining_seconds, EMERGENCY_WAIT_SECONDS)

    @contextmanager
    def charge_wait(self, *, only_on_error: bool = False) -> Iterator[None]:
        """Count the time inside the block; with `in_vain`, only if it ends with an error.

        What several threads wait for together counts once.
        """
        began, counts = self._monotonic(), True
        try:
            yield
            counts = not only_on_error
        finally:
            if counts:
                since, self._charged_until = max(began, self._charged_until), self._monotonic()
                self.remaining_seconds = max(
                    0.0, self.remaining_seconds - (self._charged_until - since)
                )
