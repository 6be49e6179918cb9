"""How long an emergency waits in all: for Vault, the audit trail, other processes and other targets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

EMERGENCY = 3.0
"""Seconds."""

_MOMENT = 0.5


class Patience:
    """Seconds that are left to wait. Whatever keeps an emergency waiting takes from the same ones."""

    def __init__(self, monotonic: Callable[[], float] = lambda: 0.0, seconds: float = inf) -> None:
        self._monotonic = monotonic
        self._counted = -inf
        self.left = seconds

    def for_one(self, most: float) -> float:
        """Return the seconds that one attempt may take: a moment at least, since it may go well."""
        return min(most, max(_MOMENT, self.left))

    def refill(self) -> None:
        """Give the next emergency of the same command the whole time again."""
        self.left = max(self.left, EMERGENCY)

    @contextmanager
    def waiting(self, *, in_vain: bool = False) -> Iterator[None]:
        """Count the time inside the block; with `in_vain`, only if it ends with an error.

        What several threads wait for together counts once.
        """
        began, counts = self._monotonic(), True
        try:
            yield
            counts = not in_vain
        finally:
            if counts:
                since, self._counted = max(began, self._counted), self._monotonic()
                self.left = max(0.0, self.left - (self._counted - since))
