"""Whether this process may change something at OpenRouter now.

One gate is shared by all worker threads. While OpenRouter refuses the management key, nothing passes.
Writes are spaced evenly, the most urgent first, and a 429 pauses all of them for as long as it says. A
place is obtained before a target is claimed, so that no claim waits in a queue.

What OpenRouter refuses to one target in some words, another tries for all that were refused alike.

OpenRouter also limits an account's changes per day (UTC). The last tenth is kept for customers
and everything urgent, and the last 2 % for leaks, dead keys and suspensions. New customers get at most
80 % of a day, since a bot may sign up thousands.
"""

from __future__ import annotations

import threading
from bisect import insort
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from enum import IntEnum
from itertools import count

from rotator.core.model.backoff import RejectionStreak
from rotator.errors import ShutdownRequestedError, TransientError
from rotator.ports import Clock

MAX_WAIT_SECONDS = 20.0
"""Seconds that a worker waits for its place; a longer wait goes back to the scheduler."""

MAX_URGENT_WAIT_SECONDS = 3.0
"""Seconds that urgent work waits. After that it tries in spite of a pause."""

_INITIAL_THROTTLE_SECONDS, _MAX_THROTTLE_SECONDS = 2.0, 60.0
"""Seconds of a pause if a 429 does not say how long. Each in a row is twice as long."""

_POLL_INTERVAL_SECONDS = 0.5


class WritePriority(IntEnum):
    """Whose turn is first."""

    URGENT = 0
    """A leaked or dead key, or one that must be switched off or on."""
    LIMIT_CHANGE = 1
    """A new limit, which somebody is waiting for."""
    SIGN_UP = 2
    """A first key. Somebody waits for it, too, or it is one of thousands for a bot."""
    ACCESS_ENDED = 3
    """The key of a customer who has left. It may not work, but thousands may end at one midnight."""
    SCHEDULED = 4


SCHEDULED_QUOTA_FRACTION = 0.9
"""The share of the daily write quota that scheduled rotations may use."""

_DAILY_QUOTA_FRACTION = dict.fromkeys(WritePriority, 0.98) | {
    WritePriority.URGENT: 1.0,
    WritePriority.SCHEDULED: SCHEDULED_QUOTA_FRACTION,
}
_SIGN_UP_QUOTA_FRACTION = 0.8


def _queue_order(place: tuple[WritePriority, int]) -> tuple[WritePriority, int]:
    """Return whose turn is first: neither thousands of sign-ups nor of new limits hold up the others."""
    rank, number = place
    return (WritePriority.LIMIT_CHANGE if rank is WritePriority.SIGN_UP else rank), number


class RateLimiter:
    """Spaces the writes of a process, and stops them when OpenRouter says so."""

    def __init__(
        self,
        clock: Clock,
        writes_per_minute: int,
        stopping: Callable[[], bool] = lambda: False,
        writes_per_day: int | None = None,
    ) -> None:
        """Start with a free place.

        Args:
            clock: to wait by.
            writes_per_minute: how many writes are sent in a minute at most.
            stopping: tells whether the process was asked to stop.
            writes_per_day: how many the account may make in a day (UTC), or None for any number.
        """
        self._clock = clock
        self._write_interval_seconds = 60.0 / writes_per_minute
        self._writes_per_day = writes_per_day
        self._is_stopping = stopping
        self._lock = threading.Lock()
        self._next_permit_at = clock.monotonic()
        self._throttled_until_monotonic = float("-inf")
        self._throttle_backoff_seconds = _INITIAL_THROTTLE_SECONDS
        self._throttled_until_utc = clock.now()
        self._queue: list[tuple[WritePriority, int]] = []
        self._ticket_numbers = count()
        self._day = clock.now().date()
        self._unsynced_writes = self._synced_writes = self._non_sign_up_writes = 0
        self._blocked_reason: str | None = None
        self._create_rejections: dict[str, RejectionStreak] = {}

    def block_writes(self, reason: str) -> None:
        """Stop all changes, because our own credential is refused."""
        with self._lock:
            self._blocked_reason = reason

    def unblock_writes(self) -> None:
        """Allow changes again."""
        with self._lock:
            self._blocked_reason = None

    def blocked_reason(self) -> str | None:
        """Return why all changes are stopped, or None."""
        with self._lock:
            return self._blocked_reason

    def record_create_rejection(self, error_message: str) -> None:
        """Note in which words OpenRouter refused to create a key."""
        now = self._clock.now()
        with self._lock:
            found = self._create_rejections.get(
                error_message, RejectionStreak(now, now)
            ).with_rejection(now)
            lasting = {
                each: at for each, at in self._create_rejections.items() if not at.is_expired(now)
            }
            self._create_rejections = {**lasting, error_message: found}

    def create_backoff_until(
        self, error_message: str, target: str, now: datetime
    ) -> datetime | None:
        """Return until when a target waits whose last key was refused in some words, or None."""
        with self._lock:
            found = self._create_rejections.get(error_message)
        return found.compute_retry_time(target, now) if found is not None else None

    def acquire(self, priority: WritePriority = WritePriority.SCHEDULED) -> None:
        """Wait for a place for one write.

        Urgent work does not queue, and is tried even during a long pause or after the day's last
        write: a leaked key must not work for hours because of a wrong answer. Nor must one of a
        customer who has left, but that one queues.

        Raises:
            Transient: the wait would be too long; try again after `retry_after`.
            Stopping: the process was asked to stop.
        """
        place = priority, next(self._ticket_numbers)
        with self._lock:
            insort(self._queue, place, key=_queue_order)
            wait = self._compute_wait_seconds(place)
            if wait > MAX_WAIT_SECONDS:
                self._queue.remove(place)
                raise self._build_wait_error(priority, wait)
        try:
            while (left := self._try_acquire(place)) > 0:
                if self._is_stopping():
                    raise ShutdownRequestedError("asked to stop")
                self._clock.sleep(min(left, _POLL_INTERVAL_SECONDS))
        finally:
            with self._lock:
                if place in self._queue:
                    self._queue.remove(place)

    def _try_acquire(self, ticket: tuple[WritePriority, int]) -> float:
        """Take the place if its time has come, and return how long that will be otherwise."""
        with self._lock:
            if (wait := self._compute_wait_seconds(ticket)) > 0:
                return wait
            self._queue.remove(ticket)
            self._next_permit_at = (
                max(self._next_permit_at, self._clock.monotonic()) + self._write_interval_seconds
            )
            self._reset_quota_if_new_day()
            self._unsynced_writes += 1
            self._non_sign_up_writes += ticket[0] is not WritePriority.SIGN_UP
            return 0.0

    def _compute_wait_seconds(self, ticket: tuple[WritePriority, int]) -> float:
        """Return for how many seconds a place in the queue has to wait, as things are."""
        now = self._clock.monotonic()
        pause = self._throttled_until_monotonic - now
        if (
            ticket[0] in (WritePriority.URGENT, WritePriority.ACCESS_ENDED)
            and pause > MAX_URGENT_WAIT_SECONDS
        ):
            pause = 0.0
        if ticket[0] is WritePriority.URGENT:
            return max(pause, 0.0)
        if self._is_quota_exhausted(ticket[0]):
            return self._seconds_until_midnight()
        return (
            max(pause, self._next_permit_at - now, 0.0)
            + self._queue.index(ticket) * self._write_interval_seconds
        )

    def _is_quota_exhausted(self, priority: WritePriority) -> bool:
        """Tell whether the day has no more writes for work of a rank."""
        self._reset_quota_if_new_day()
        if self._writes_per_day is None:
            return False
        made = (
            self._unsynced_writes + self._synced_writes
        )  # what other processes made may all be sign-ups
        many = made - self._non_sign_up_writes >= _SIGN_UP_QUOTA_FRACTION * self._writes_per_day
        return made >= _DAILY_QUOTA_FRACTION[priority] * self._writes_per_day or (
            priority is WritePriority.SIGN_UP and many
        )

    def _reset_quota_if_new_day(self) -> None:
        today = self._clock.now().date()
        if today != self._day:
            self._day, self._unsynced_writes, self._synced_writes, self._non_sign_up_writes = (
                today,
                0,
                0,
                0,
            )

    def _seconds_until_midnight(self) -> float:
        now = self._clock.now()
        midnight = datetime.combine(now.date() + timedelta(days=1), time(), now.tzinfo)
        return (midnight - now).total_seconds()

    def _build_wait_error(self, priority: WritePriority, wait: float) -> TransientError:
        paused = self._clock.monotonic() + wait <= self._throttled_until_monotonic
        why = f"Writes are queued for {wait:.0f} s"
        if paused:
            why = f"The pause ends at {self._throttled_until_utc:%H:%M:%S} UTC"
        elif self._is_quota_exhausted(priority):
            why = (
                f"{self._unsynced_writes + self._synced_writes} of the account's {self._writes_per_day} changes a day are made, and the "
                "rest is kept for other work (openrouter.writes_per_day)"
            )
        return TransientError(
            "openrouter", "wait for a place", why, retry_after=wait, pauses_writes=paused
        )

    def quota_used_fraction(self) -> float:
        """Return how much of the account's changes of this day is used, as far as known; 1 is all."""
        with self._lock:
            self._reset_quota_if_new_day()
            return (
                (self._unsynced_writes + self._synced_writes) / self._writes_per_day
                if self._writes_per_day
                else 0.0
            )

    def unsynced_writes(self) -> tuple[date, int]:
        """Return the day (UTC), and how many writes of it no other process knows of."""
        with self._lock:
            self._reset_quota_if_new_day()
            return self._day, self._unsynced_writes

    def mark_writes_synced(self, day: date, own: int, others: int) -> None:
        """Note that others know of some writes, and how many they made themselves."""
        with self._lock:
            if day == self._day:
                self._unsynced_writes -= own
                self._synced_writes = others + own

    def throttle(self, seconds: float | None) -> None:
        """Send no write for a while (a 429 said so). If it did not say how long, try after longer waits."""
        with self._lock:
            now = self._clock.monotonic()
            if seconds is None:
                if now < self._throttled_until_monotonic:
                    return
                again = now - self._throttled_until_monotonic < _MAX_THROTTLE_SECONDS
                self._throttle_backoff_seconds = (
                    min(2 * self._throttle_backoff_seconds, _MAX_THROTTLE_SECONDS)
                    if again
                    else _INITIAL_THROTTLE_SECONDS
                )
                seconds = self._throttle_backoff_seconds
            until = now + seconds
            if until > self._throttled_until_monotonic:
                self._throttled_until_monotonic = until
                self._throttled_until_utc = self._clock.now() + timedelta(seconds=seconds)

    def throttled_until(self) -> datetime | None:
        """Return until when writes are paused by the local clock, or None."""
        with self._lock:
            paused = self._clock.monotonic() < self._throttled_until_monotonic
            return self._throttled_until_utc if paused else None
