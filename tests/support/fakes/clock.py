"""A clock that advances only when a test advances it or the code under test sleeps."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

START = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)


class FakeClock:
    """Implements `rotator.ports.Clock`. Sleeping advances the time and returns immediately.

    Attributes:
        on_advance: called after each advance, so that a test can simulate concurrent activity.
        next_stop: returns the time of the next scheduled event, or None. An advance that would pass
            that time stops there first and calls `on_advance`.
    """

    def __init__(self, start: datetime = START) -> None:
        self._start = start
        self._elapsed = 0.0
        self.on_advance: Callable[[], None] = lambda: None
        self.next_stop: Callable[[], datetime | None] = lambda: None

    def now(self) -> datetime:
        return self._start + timedelta(seconds=self._elapsed)

    def monotonic(self) -> float:
        return self._elapsed

    def sleep(self, seconds: float) -> None:
        """Advance by at least a microsecond, so that a loop with shorter waits terminates."""
        self.advance(max(timedelta(seconds=seconds), timedelta(microseconds=1)))

    def advance(self, duration: timedelta) -> None:
        """Advance the time, and call `on_advance` at each stop on the way and at the end."""
        until = self._elapsed + max(0.0, duration.total_seconds())
        while (stop := self.next_stop()) is not None:
            elapsed = (stop - self._start).total_seconds()
            if elapsed >= until:
                break
            self._elapsed = max(self._elapsed, elapsed)
            self.on_advance()
        self._elapsed = until
        self.on_advance()
