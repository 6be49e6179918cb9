"""A deterministic scheduler in virtual time.

Simulated processes are greenlets. Only one runs at a time, and the seed determines their order.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from datetime import datetime, timedelta

from greenlet import GreenletExit, getcurrent, greenlet

from tests.support.fakes.faults import DelayedEffects

NEVER = float("inf")


class Scheduler:
    """Advances virtual time, and runs greenlets, callbacks and delayed writes when they are due.

    Attributes:
        start: the true time at which the simulation began.
        elapsed: the seconds since `start`.
        late: the writes that are still in flight.
    """

    def __init__(self, start: datetime, rng: random.Random) -> None:
        self.start = start
        self.elapsed = 0.0
        self.late = DelayedEffects()
        self._rng = rng
        self._sequence = itertools.count()
        self._queue: list[tuple[float, float, int, greenlet | Callable[[], None]]] = []
        self._deadline = 0.0
        self._loop: greenlet | None = None
        self._greenlets: list[greenlet] = []
        self._now = start
        self._main = getcurrent()

    def now(self) -> datetime:
        """Return the true time."""
        return self._now

    def monotonic(self) -> float:
        return self.elapsed

    def sleep(self, seconds: float) -> None:
        self.wait(max(seconds, 0.0))

    def spawn(self, run: Callable[[], None]) -> greenlet:
        """Return a greenlet that starts when it is first scheduled. `shutdown` terminates it."""
        new = greenlet(run, self._main)  # its creator may have exited by the time it ends
        self._greenlets.append(new)
        return new

    def shutdown(self) -> None:
        """Terminate all greenlets, because a suspended one keeps its simulation in memory."""
        for process in self._greenlets:
            if not process.dead:
                process.throw(GreenletExit)
        self._greenlets.clear()
        self._queue.clear()

    def schedule(self, seconds: float, task: greenlet | Callable[[], None]) -> None:
        """Resume a greenlet or call a function after a delay. Ties are broken at random."""
        entry = (self.elapsed + seconds, self._rng.random(), next(self._sequence), task)
        heapq.heappush(self._queue, entry)

    def wait(self, seconds: float) -> None:
        """Put the calling greenlet to sleep, and run whatever is due in the meantime."""
        until = self.elapsed + seconds
        first = self._queue[0][0] if self._queue else NEVER
        if until < min(first, self._deadline, self._next_effect_at()):
            self._set_time(until)
            return
        self.schedule(seconds, getcurrent())
        self.suspend()

    def suspend(self) -> None:
        """Suspend the calling greenlet until something switches back to it."""
        assert self._loop is not None
        self._loop.switch()

    def run(self, seconds: float) -> None:
        """Run the event loop for the given number of virtual seconds."""
        self._loop = getcurrent()
        self._deadline = self.elapsed + seconds
        while True:
            first = self._queue[0][0] if self._queue else NEVER
            late = self._next_effect_at()
            if min(first, late) >= self._deadline:
                break
            if late <= first:
                self._set_time(max(late, self.elapsed))
                self.late.land(self._now)
                continue
            at, _, _, task = heapq.heappop(self._queue)
            self._set_time(max(at, self.elapsed))
            if isinstance(task, greenlet):
                task.switch()
            else:
                task()
        self._set_time(self._deadline)

    def _next_effect_at(self) -> float:
        """Return when the next delayed write is due, in seconds since the start."""
        if not self.late.effects:
            return NEVER
        at = self.late.next_at()
        return (at - self.start).total_seconds() if at is not None else NEVER

    def _set_time(self, elapsed: float) -> None:
        self.elapsed = elapsed
        self._now = self.start + timedelta(seconds=elapsed)
