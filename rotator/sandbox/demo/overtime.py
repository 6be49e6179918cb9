"""Decides how long the demo waits for events that are outstanding when its time is up."""

import math

MAX_STALL_SECONDS = 150.0
"""How long the demo waits without progress. On a busy machine, a request can time out, and the
target is then retried after 30 seconds, or after 60 if that happens again."""


class Overtime:
    """A deadline that restarts with each awaited event, so that a slow machine only takes longer."""

    def __init__(self) -> None:
        self._fewest_pending = math.inf
        self._deadline = math.inf

    def has_stalled(self, pending: int, now: float) -> bool:
        """Record the number of pending events, and return whether it has stopped falling."""
        # Compare with the minimum, because every new rotation raises the number for a moment.
        if pending < self._fewest_pending:
            self._fewest_pending = pending
            self._deadline = now + MAX_STALL_SECONDS
        return now > self._deadline
