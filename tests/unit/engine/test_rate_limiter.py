"""The write rate limiter: spacing, pauses after a 429, priorities, the daily quota and shutdown."""

from contextlib import suppress
from copy import replace
from datetime import timedelta
from random import Random

import pytest

from rotator.daemon.controller.watchdog import MAX_SECONDS_BETWEEN_CALLS
from rotator.engine.rate_limiter import MAX_WAIT_SECONDS, RateLimiter, WritePriority
from rotator.engine.storage.write_quota import sync_write_count
from rotator.errors import ShutdownRequestedError, TransientError
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.clock import START, FakeClock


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

    for _ in range(6):  # uses up the burst
        limiter.acquire(WritePriority.SIGN_UP)
    clock.sleep = meanwhile  # type: ignore[method-assign]
    limiter.acquire(WritePriority.SIGN_UP)
    assert clock.monotonic() >= 5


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


def time_writes(limiter, clock, count, *arguments, **options):
    times = []
    for _ in range(count):
        limiter.acquire(*arguments, **options)
        times.append(clock.monotonic())
    return times


def test_six_first_keys_burst_and_the_rest_of_an_import_is_paced():
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30)
    limiter.acquire()
    assert time_writes(limiter, clock, 8, WritePriority.SIGN_UP) == [0] * 6 + [2, 4]


@pytest.mark.parametrize("priority", list(WritePriority)[1:])
def test_a_target_bursts_only_while_it_is_awaited(priority):
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30)
    limiter.add_awaited("acme")
    assert time_writes(limiter, clock, 20, priority, "acme") == [0] * 20
    assert time_writes(limiter, clock, 1, priority, "acme", is_retry=True) == [2]
    limiter.remove_awaited("acme")
    assert time_writes(limiter, clock, 2, WritePriority.LIMIT_CHANGE, "acme") == [4, 6]


def test_an_awaited_cancellation_goes_first_when_the_minute_is_used_up():
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=30, stopping=lambda: clock.monotonic() > 99)
    time_writes(limiter, clock, 30)

    def cancel():
        clock.on_advance = lambda: limiter.add_awaited("acme")  # after it has queued
        assert time_writes(limiter, clock, 1, WritePriority.ACCESS_ENDED, "acme") == [60]

    clock.on_advance = cancel
    assert time_writes(limiter, clock, 1, WritePriority.LIMIT_CHANGE) == [62]


def test_an_awaited_sign_up_respects_a_pause_and_its_share_of_the_daily_quota():
    clock = FakeClock()
    limiter = RateLimiter(clock, writes_per_minute=120, writes_per_day=100)
    limiter.add_awaited("acme")
    limiter.throttle(10)
    assert time_writes(limiter, clock, 3, WritePriority.SIGN_UP, "acme") == [10, 10.5, 11]
    clock.sleep(60)
    assert time_writes(limiter, clock, 77, WritePriority.SIGN_UP, "acme") == [71] * 77
    with pytest.raises(TransientError, match="80 of the account's 100"):
        limiter.acquire(WritePriority.SIGN_UP, "acme")


@pytest.mark.table
@pytest.mark.parametrize("maximum", [1, 2, 5, 7, 30, 100])
@pytest.mark.parametrize("seed", range(5))
def test_no_60_seconds_have_more_non_urgent_writes_than_the_maximum(maximum, seed):
    random = Random(seed)
    clock = FakeClock()
    limiter = RateLimiter(clock, maximum)
    limiter.add_awaited("awaited")
    times = []
    for _ in range(600):
        clock.sleep(random.choices([0, 120 / maximum, 90], [200, 30, 1])[0] * random.random())
        if random.random() < 0.003:
            limiter.throttle(random.choice([None, 1, 30]))
        (priority,) = random.choices(list(WritePriority), [1, 50, 50, 50, 50])
        target = random.choice(["awaited", "other"])
        with suppress(TransientError):
            limiter.acquire(priority, target)
            now = clock.monotonic()
            if times and target == "other" and priority.name not in ("URGENT", "SIGN_UP"):
                assert now >= times[-1] + 60 / maximum
            if priority is not WritePriority.URGENT:
                times.append(now)
    spans = [last - first for first, last in zip(times, times[maximum:], strict=False)]
    assert 60 <= round(min(spans), 6) < 65, (
        "the run comes close to the maximum, but never exceeds it"
    )


@pytest.mark.parametrize("maximum", [6, 12, 30])
def test_a_burst_neither_defers_nor_delays_the_rest_of_an_import(maximum):
    clock = FakeClock()
    times = time_writes(RateLimiter(clock, maximum), clock, 70, WritePriority.SIGN_UP)
    assert all(time <= number * 60 / maximum for number, time in enumerate(times))


def test_a_write_that_is_always_overtaken_gives_up_before_the_watchdog_intervenes():
    clock = FakeClock()
    limiter = RateLimiter(clock, 30, lambda: clock.monotonic() > MAX_SECONDS_BETWEEN_CALLS)
    limiter.add_awaited("acme")

    def overtake():
        clock.on_advance = lambda: None
        limiter.acquire(WritePriority.SIGN_UP, "acme")
        clock.on_advance = overtake

    overtake()
    with pytest.raises(TransientError):
        limiter.acquire(WritePriority.LIMIT_CHANGE)
