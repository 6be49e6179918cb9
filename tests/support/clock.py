"""The tests' clocks, apart from `FakeClock`. tests/README.md says which one to use."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from rotator.adapters.clock import SystemClock
from rotator.ports import Clock

FIXED_DATE = datetime(2026, 12, 16, 12, tzinfo=UTC)
"""Noon on a Wednesday in the middle of a month, which is far from every reset of a limit."""


@dataclass
class ManualClock:
    """A clock that stands still. A test sets its wall `time` and its monotonic `seconds`.

    Attributes:
        may_sleep: whether a sleep advances the clock. Otherwise, it fails the test.
        sleeps: the duration of each sleep so far.
    """

    time: datetime = datetime(2026, 3, 4, 12, tzinfo=UTC)  # a Wednesday
    seconds: float = 1000.0
    may_sleep: bool = False
    sleeps: list[float] = field(default_factory=list)

    @property
    def slept(self) -> float:
        return sum(self.sleeps)

    def now(self) -> datetime:
        return self.time

    __call__ = now

    def monotonic(self) -> float:
        return self.seconds

    def sleep(self, seconds: float) -> None:
        if not self.may_sleep:
            raise AssertionError(f"the code under test must not wait, but slept for {seconds} s")
        self.sleeps.append(max(seconds, 0.0))
        self.advance(seconds=self.sleeps[-1])

    def advance(self, **span: float) -> None:
        """Advance both times. The arguments are those of `timedelta`."""
        self.time += timedelta(**span)
        self.seconds += timedelta(**span).total_seconds()


@dataclass
class TickingClock:
    """A clock that advances one second per `now()` call. `sleep()` advances monotonic time."""

    time: datetime = datetime(2026, 8, 24, 3, tzinfo=UTC)
    elapsed: float = 0.0

    def now(self) -> datetime:
        self.time += timedelta(seconds=1)
        return self.time

    def monotonic(self) -> float:
        return self.elapsed

    def sleep(self, seconds: float) -> None:
        self.elapsed += seconds


class ShiftedClock(SystemClock):
    """The system clock plus a `shift`, which a test increases to skip time."""

    offset = timedelta()
    """What the `fixed_date` fixture adds to both this clock and rotator's."""

    def __init__(self) -> None:
        self.shift = timedelta()

    def now(self) -> datetime:
        # Not `super().now()`, which fixtures replace with a call of this method.
        return datetime.now(UTC) + self.offset + self.shift

    __call__ = now

    def monotonic(self) -> float:
        return super().monotonic() + self.shift.total_seconds()

    def advance(self, duration: timedelta) -> None:
        self.shift += duration


@dataclass
class SkewedClock:
    """The clock of a machine whose wall time differs from the `true` time by `skew`."""

    true: Clock = field(default_factory=SystemClock)
    skew: timedelta = timedelta()

    def now(self) -> datetime:
        return self.true.now() + self.skew

    def monotonic(self) -> float:
        return self.true.monotonic()

    def sleep(self, seconds: float) -> None:
        self.true.sleep(seconds)


def shift_system_clock(offset: timedelta, set_attribute: Callable[..., None] = setattr) -> None:
    """Add `offset` to every `SystemClock` of this process, or until `set_attribute` is undone."""
    from rotator.daemon.controller import timers

    now = SystemClock.now
    # APScheduler reads the system clock directly, so its jobs must stay on that clock.
    set_attribute(timers, "SystemClock", type("Unmoved", (SystemClock,), {"now": now}))
    set_attribute(SystemClock, "now", lambda clock: now(clock) + offset)


def skip_sleeps(times: ShiftedClock, set_attribute: Callable[..., None]) -> None:
    """Put every `SystemClock` on `times`, and let its sleeps advance `times` without waiting."""
    monotonic = SystemClock.monotonic
    slept = 0.0

    def sleep(_: SystemClock, seconds: float) -> None:
        nonlocal slept
        slept += max(seconds, 0.0)
        times.advance(timedelta(seconds=max(seconds, 0.0)))

    set_attribute(SystemClock, "sleep", sleep)
    set_attribute(SystemClock, "now", lambda _: times())
    set_attribute(SystemClock, "monotonic", lambda clock: monotonic(clock) + slept)
