"""The write rate limiter: spacing, pauses after a 429, priorities, the daily quota and shutdown."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.engine.rate_limiter import MAX_WAIT_SECONDS, RateLimiter, WritePriority
from rotator.engine.storage.write_quota import sync_write_count
from rotator.errors import ShutdownRequestedError, TransientError
from tests.support.fakes.clock import START, FakeClock
from tests.unit.engine.harness import EngineHarness


def test_writes_are_spaced_evenly_and_the_first_does_not_wait() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30)
    times = []
    for _ in range(4):
        limiter.acquire()
        times.append(clock.monotonic())
    assert times == [0.0, 2.0, 4.0, 6.0]


def test_unused_permits_do_not_accumulate() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30)
    clock.advance(timedelta(minutes=10))
    limiter.acquire()
    limiter.acquire()
    assert clock.monotonic() == 602.0


def test_an_urgent_write_does_not_queue_but_delays_the_others() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30)
    limiter.acquire()
    limiter.acquire(WritePriority.URGENT)
    assert clock.monotonic() == 0.0
    limiter.acquire()
    assert clock.monotonic() == 4.0


@pytest.mark.parametrize(("urgent", "pause", "waits"), [(False, 7, 7), (True, 3, 3), (True, 7, 0)])
def test_a_pause_delays_all_writes_but_urgent_ones_ignore_a_long_pause(
    urgent: bool, pause: int, waits: int
) -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=60)
    limiter.throttle(pause)
    assert limiter.throttled_until() == START + timedelta(seconds=pause)
    limiter.acquire(WritePriority.URGENT if urgent else WritePriority.SCHEDULED)
    assert clock.monotonic() == waits


def test_a_write_that_ends_access_queues_but_ignores_a_long_pause() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30)
    limiter.throttle(3600.0)
    for seconds in (0, 2, 4):
        limiter.acquire(WritePriority.ACCESS_ENDED)
        assert clock.monotonic() == seconds


def test_a_shorter_pause_does_not_end_a_longer_one() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=60)
    limiter.throttle(15.0)
    limiter.throttle(1.0)
    limiter.acquire()
    assert clock.monotonic() == 15.0


def test_without_retry_after_each_consecutive_pause_is_twice_as_long() -> None:
    clock, waits = FakeClock(), list[float]()
    limiter = RateLimiter(clock, writes_per_minute=6000)
    for _ in range(8):
        limiter.throttle(None)
        limiter.throttle(None)  # another write was under way
        ends = limiter.throttled_until()
        assert ends is not None
        waits.append((ends - clock.now()).total_seconds())
        clock.advance(ends - clock.now())
    assert waits == [2, 4, 8, 16, 32, 60, 60, 60]
    clock.advance(timedelta(minutes=2))
    limiter.throttle(None)
    assert limiter.throttled_until() == clock.now() + timedelta(seconds=2)


def test_a_wait_that_is_too_long_raises_and_reserves_no_permit() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=60)
    limiter.throttle(300.0)
    ends = clock.now() + timedelta(seconds=300)
    with pytest.raises(TransientError) as caught:
        limiter.acquire()
    assert (caught.value.retry_after, clock.monotonic()) == (300.0, 0.0)
    place = f"openrouter: wait for the rate limiter: The pause ends at {ends:%H:%M:%S} UTC"
    assert str(caught.value) == place
    clock.advance(timedelta(seconds=300))
    limiter.acquire()
    assert clock.monotonic() == 300.0


def test_a_queue_is_never_longer_than_the_longest_wait() -> None:
    clock, waiting = FakeClock(), list[float]()
    limiter = RateLimiter(clock, writes_per_minute=60)
    limiter.acquire()

    def one_more_comes(seconds: float) -> None:
        waiting.append(seconds)
        limiter.acquire()

    clock.sleep = one_more_comes  # type: ignore[method-assign]
    with pytest.raises(TransientError):
        limiter.acquire()
    assert len(waiting) == round(MAX_WAIT_SECONDS)


def test_a_stop_ends_the_wait_within_half_a_second() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=6, stopping=lambda: clock.monotonic() >= 3.0)
    limiter.acquire()
    with pytest.raises(ShutdownRequestedError):
        limiter.acquire()
    assert 3.0 <= clock.monotonic() <= 3.5


def test_a_limit_change_overtakes_scheduled_work_that_is_waiting() -> None:
    clock, order = FakeClock(), list[str]()
    limiter = RateLimiter(clock, writes_per_minute=60)
    limiter.acquire()
    sleep, asleep = clock.sleep, list[bool]()

    def meanwhile(seconds: float) -> None:
        if not asleep:
            asleep.append(True)
            limiter.acquire(WritePriority.LIMIT_CHANGE)
            order.append("new")
        else:
            sleep(seconds)

    clock.sleep = meanwhile  # type: ignore[method-assign]
    limiter.acquire()
    order.append("scheduled")
    assert order == ["new", "scheduled"]
    assert clock.monotonic() == 2.0


def test_a_limit_change_does_not_overtake_an_earlier_sign_up() -> None:
    """On the first of a month, a thousand customers may change their plans."""
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=60, stopping=lambda: clock.monotonic() >= 5)
    limiter.acquire()
    sleep = clock.sleep

    def meanwhile(seconds: float) -> None:
        clock.sleep = sleep  # type: ignore[method-assign]
        sleep(seconds)
        with pytest.raises(ShutdownRequestedError):
            limiter.acquire(WritePriority.LIMIT_CHANGE)

    clock.sleep = meanwhile  # type: ignore[method-assign]
    limiter.acquire(WritePriority.SIGN_UP)


def test_the_end_of_the_daily_quota_is_reserved_for_urgent_writes() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=6000, writes_per_day=100)
    for priority, count in ((WritePriority.SCHEDULED, 90), (WritePriority.LIMIT_CHANGE, 8)):
        for _ in range(count):
            limiter.acquire(priority)
        with pytest.raises(
            TransientError, match="of the account's 100 daily key changes"
        ) as caught:
            limiter.acquire(priority)
        assert clock.now() + timedelta(seconds=caught.value.retry_after or 0) == START.replace(
            hour=0, minute=0, second=0, microsecond=0
        ) + timedelta(days=1)
    for _ in range(5):
        limiter.acquire(WritePriority.URGENT)
    clock.advance(timedelta(days=1))
    limiter.acquire()


def test_thousands_of_sign_ups_leave_enough_for_rotations() -> None:
    limiter = RateLimiter(FakeClock(), writes_per_minute=6000, writes_per_day=100)
    for _ in range(80):
        limiter.acquire(WritePriority.SIGN_UP)
    with pytest.raises(TransientError, match="80 of the account's 100 daily key changes"):
        limiter.acquire(WritePriority.SIGN_UP)
    for priority in (WritePriority.SCHEDULED, WritePriority.LIMIT_CHANGE):
        for _ in range(5):
            limiter.acquire(priority)


def test_the_sign_up_quota_carries_over_between_runs_and_own_rotations_do_not_reduce_it() -> None:
    harness = EngineHarness()
    harness.faults.before_each = lambda *_: None  # the write counter is not a change to a key
    first, second = (
        replace(harness.context, rate_limiter=RateLimiter(harness.clock, 6000, writes_per_day=100))
        for _ in "ab"
    )
    for _ in range(60):
        first.rate_limiter.acquire(WritePriority.SIGN_UP)
    sync_write_count(first)
    sync_write_count(second)
    for priority in (*[WritePriority.SCHEDULED] * 5, *[WritePriority.SIGN_UP] * 20):
        second.rate_limiter.acquire(priority)
    with pytest.raises(TransientError, match="85 of the account's 100 daily key changes"):
        second.rate_limiter.acquire(WritePriority.SIGN_UP)


def test_writes_of_other_processes_count_towards_the_daily_quota() -> None:
    harness = EngineHarness()
    harness.faults.before_each = lambda *_: None  # the write counter is not a change to a key
    first, other = (
        replace(harness.context, rate_limiter=RateLimiter(harness.clock, 6000, writes_per_day=100))
        for _ in "ab"
    )
    for _ in range(50):
        first.rate_limiter.acquire()
        other.rate_limiter.acquire()
    for context in (first, other, first):
        sync_write_count(context)
    for context in (first, other):
        with pytest.raises(TransientError, match="100 of the account's 100 daily key changes"):
            context.rate_limiter.acquire()
        assert context.rate_limiter.quota_used_fraction() == 1.0
    harness.clock.advance(timedelta(days=1))
    first.rate_limiter.acquire()
    assert first.rate_limiter.quota_used_fraction() == 0.01
    today = harness.clock.now().date().isoformat()
    harness.vault.put("state/writes", {"day": today, "count": "damaged"})
    sync_write_count(first)
    assert harness.vault.current("state/writes") == {
        "day": (START + timedelta(days=1)).date().isoformat(),
        "count": 1,
    }


def test_a_queued_write_gives_up_when_a_long_pause_begins() -> None:
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30)
    limiter.acquire()

    def throttle_once() -> None:
        clock.on_advance = lambda: None
        limiter.throttle(7200)

    clock.on_advance = throttle_once
    with pytest.raises(TransientError) as caught:
        limiter.acquire()
    assert clock.monotonic() < MAX_WAIT_SECONDS
    assert caught.value.retry_after == pytest.approx(7200)
