"""Pacing, retries and the write budget of a self-test."""

from collections.abc import Callable, Iterator
from http import HTTPStatus
from math import inf

from rotator.engine.selftest.probe import ProbeResponse
from rotator.errors import Problem, ShutdownRequestedError
from rotator.ports import Clock

MAX_WRITES = 30
MAX_WRITES_PER_MINUTE = 60

_RETRY_DELAYS_SECONDS = (1.0, 4.0)
_MAX_RETRY_DELAY_SECONDS = 60.0
_STOP_POLL_SECONDS = 0.25
"""Interval at which a sleep checks whether the process was asked to stop."""

ProbeCall = Callable[[], ProbeResponse]


class InconclusiveError(Exception):
    """An error prevented a check, so that nothing is known about its assumption."""

    def __init__(self, cause: str, advice: str = "") -> None:
        super().__init__(f"{cause}\n{advice}" if advice else cause)
        self.problem = Problem(cause, advice)


class ProbeCallRunner:
    """Sends the calls of one run, and records how many were writes or were rate-limited."""

    def __init__(self, clock: Clock, stopping: Callable[[], bool], writes_per_minute: int) -> None:
        """Begin with the whole budget. The first write is not delayed."""
        self.clock = clock
        self.deadline = inf
        self.total = 0
        self.writes = 0
        self.rate_limited_count = 0
        self.rate_limit_headers: dict[str, str] = {}
        self.writes_per_minute = min(writes_per_minute, MAX_WRITES_PER_MINUTE)
        self._stopping = stopping
        self._next_write_at = clock.monotonic()

    def ignore_interrupts(self) -> None:
        """Let all further calls and waits finish, because they delete the test keys."""
        self._stopping = lambda: False

    def read(self, call: ProbeCall) -> ProbeResponse:
        """Send a read with retries, and return the first conclusive response, which may be a 4xx.

        Raises:
            InconclusiveError: no attempt had a conclusive response.
            ShutdownRequestedError: the process was asked to stop.
        """
        return self.retry(lambda: self.send(call))

    def retry(self, attempt: ProbeCall, *, idempotent: bool = True) -> ProbeResponse:
        """Repeat an attempt, and return the first conclusive response, which may be a 4xx.

        Raises the same errors as `read`.

        Args:
            idempotent: if False, only repeat an attempt that certainly had no effect.
        """
        response = attempt()
        for pause in _RETRY_DELAYS_SECONDS:
            delay = max(pause, response.retry_after or 0.0)
            repeatable = idempotent or response.had_no_effect
            if response.conclusive or not repeatable or delay > _MAX_RETRY_DELAY_SECONDS:
                break
            self.sleep(delay)
            response = attempt()
        if not response.conclusive:
            raise InconclusiveError(
                f"a call to OpenRouter failed: {response.summary}", response.advice
            )
        return response

    def send(self, call: ProbeCall) -> ProbeResponse:
        """Send a call once, count it, and return its response, which may describe a failure.

        Raises `ShutdownRequestedError` after an interrupt.
        """
        self.sleep(0)
        response = call()
        self.total += 1
        self.rate_limited_count += response.status == HTTPStatus.TOO_MANY_REQUESTS
        self.rate_limit_headers.update(response.rate_limit_headers)
        return response

    def send_write(self, call: ProbeCall, *, reserve: int = 0) -> ProbeResponse:
        """Send a write once, at the allowed pace, and return its response, even for a failure.

        Args:
            reserve: how many writes must remain afterwards, to delete the test keys.

        Raises:
            InconclusiveError: the budget has no room for the write.
        """
        if self.writes + 1 + reserve > MAX_WRITES:
            raise InconclusiveError(f"retries have used up the budget of {MAX_WRITES} writes")
        self.sleep(self._next_write_at - self.clock.monotonic())
        self._next_write_at = self.clock.monotonic() + 60 / self.writes_per_minute
        self.writes += 1
        return self.send(call)

    def polls(self, seconds: float, interval: float = 1.0) -> Iterator[float]:
        """Yield the elapsed time: 0 immediately, then at each interval, for `seconds` in total."""
        started = self.clock.monotonic()
        elapsed = 0.0
        yield elapsed
        while elapsed < seconds:
            self.sleep(interval)
            elapsed = self.clock.monotonic() - started
            yield elapsed

    def sleep(self, seconds: float) -> None:
        """Wait, and raise `ShutdownRequestedError` as soon as the process is asked to stop.

        With zero or negative `seconds`, this only checks for the stop. A wait that would end after
        `self.deadline` raises `InconclusiveError`.
        """
        deadline = self.clock.monotonic() + seconds
        if deadline > self.deadline:
            raise InconclusiveError("OpenRouter's responses were too slow, or were rate-limited")
        while not self._stopping():
            remaining = deadline - self.clock.monotonic()
            if remaining <= 0:
                return
            self.clock.sleep(min(remaining, _STOP_POLL_SECONDS))
        raise ShutdownRequestedError("interrupted")
