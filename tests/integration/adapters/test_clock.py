"""The system clock."""

import time
from datetime import UTC, datetime

from rotator.adapters.clock import SystemClock
from rotator.ports import Clock


def test_now_is_aware_and_in_utc() -> None:
    clock: Clock = SystemClock()
    before = datetime.now(UTC)
    assert before <= clock.now() <= datetime.now(UTC)
    assert clock.now().tzinfo is UTC


def test_the_monotonic_clock_counts_the_time_that_the_machine_slept() -> None:
    """On Linux, this is the time since boot, which includes suspension."""
    clock = SystemClock()
    source = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    before = time.clock_gettime(source)
    assert before <= clock.monotonic() <= time.clock_gettime(source)


def test_sleep_advances_the_monotonic_clock_and_accepts_zero_or_negative_durations() -> None:
    clock = SystemClock()
    before = clock.monotonic()
    clock.sleep(0.01)
    assert clock.monotonic() - before >= 0.01
    clock.sleep(-1)
    clock.sleep(0)
