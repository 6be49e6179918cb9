"""Priority rate limiter for OpenRouter writes, shared by all worker threads of a process.

Writes are spaced evenly, in the order of their priority. A 429 response pauses them for as long as
it specifies. Callers acquire a permit before they claim a target, so that no claim ages in the
queue.

A write for which a customer waits may *burst*: it skips the spacing while the last 60 seconds have
had fewer writes than the maximum for a minute. Only urgent writes can exceed that maximum.

The limiter also enforces OpenRouter's daily write quota (per account and UTC day). Scheduled work
stops at 90% of the quota, and all other non-urgent work at 98%, which leaves the rest for leaks,
invalid keys and suspensions. First keys may use at most 80%, because a bot can sign up thousands of
customers.

It also holds two pieces of state that callers check themselves: the block on all writes while
OpenRouter rejects the management key, and the backoff that targets share if their creates are
rejected with the same message.
"""

import threading
from collections import deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from enum import IntEnum

from rotator.core.model.backoff import RejectionStreak
from rotator.errors import ShutdownRequestedError, TransientError
from rotator.ports import Clock
from rotator.structs import Frozen

MAX_WAIT_SECONDS = 20.0
"""The longest expected wait for a turn in the queue. Otherwise the action is rescheduled."""

MAX_URGENT_WAIT_SECONDS = 3.0
"""The longest pause after a 429 that urgent writes respect. They ignore a longer one."""

_INITIAL_THROTTLE_SECONDS, _MAX_THROTTLE_SECONDS = 2.0, 60.0
"""Bounds of the pause after a 429 that specifies no delay. Each consecutive pause doubles."""

_POLL_INTERVAL_SECONDS = 0.5

_SIGN_UP_POLL_INTERVAL_SECONDS = 0.125
"""Shorter, because a first key is usually queued just before its customer becomes awaited."""

_WINDOW_SECONDS = 60.0

_MAX_QUEUED_SECONDS = _WINDOW_SECONDS + MAX_WAIT_SECONDS
"""A write that keeps being overtaken is rescheduled then, before its worker counts as hung."""

_MAX_FIRST_KEY_BURST = 6
"""How many first keys that no backend awaits may skip the spacing in one window.

Without this limit, an import would use up the minute at once, and awaited customers would have to
wait for the next minute.
"""


class WritePriority(IntEnum):
    """The priority of a write. Lower values go first."""

    URGENT = 0
    """Stops a leaked key, replaces an invalid one, or must enable or disable a key immediately."""
    LIMIT_CHANGE = 1
    """Sets a changed limit, for which a customer may be waiting."""
    SIGN_UP = 2
    """Creates a first key. A customer is waiting for it, but it may be one of a bot's thousands."""
    ACCESS_ENDED = 3
    """Disables the key of a customer whose access has ended. Thousands may end at one midnight."""
    SCHEDULED = 4
    """Routine work, such as scheduled rotations and the removal of old keys."""


SCHEDULED_QUOTA_FRACTION = 0.9
"""The share of the daily write quota that scheduled rotations may use."""

_DAILY_QUOTA_FRACTION = dict.fromkeys(WritePriority, 0.98) | {
    WritePriority.URGENT: 1.0,
    WritePriority.SCHEDULED: SCHEDULED_QUOTA_FRACTION,
}
"""For each priority, the used fraction of the daily quota at which its writes stop."""

_SIGN_UP_QUOTA_FRACTION = 0.8


class _Ticket(Frozen, eq=False):
    """A waiting worker's entry in the queue, with the arguments of `RateLimiter.acquire`."""

    priority: WritePriority
    target: str | None
    is_retry: bool
    queued_at: float


class _SlidingWindow:
    """Counts writes against a maximum for any 60 seconds. Times are monotonic."""

    def __init__(self, maximum: int) -> None:
        self._slots_free_at = deque([float("-inf")] * maximum, maxlen=maximum)

    def record_write(self, now: float) -> None:
        self._slots_free_at.append(now + _WINDOW_SECONDS)

    def has_room(self, writes: int, now: float) -> bool:
        return writes <= len(self._slots_free_at) and self._slots_free_at[writes - 1] <= now

    def seconds_until_room(self, now: float) -> float:
        return max(self._slots_free_at[0] - now, 0.0)


class RateLimiter:
    """Paces a process's writes to OpenRouter, and tracks throttling and the daily quota.

    One lock protects all state, and is never held while a worker sleeps.
    """

    def __init__(
        self,
        clock: Clock,
        writes_per_minute: int,
        stopping: Callable[[], bool] = lambda: False,
        writes_per_day: int | None = None,
    ) -> None:
        """Create a limiter whose first permit is available immediately.

        Args:
            writes_per_minute: the most non-urgent writes in any 60 seconds.
            stopping: returns whether the process was asked to stop.
            writes_per_day: the account's quota for a UTC day, or None if it is unlimited.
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
        self._recent_writes = _SlidingWindow(writes_per_minute)
        self._recent_first_key_bursts = _SlidingWindow(_MAX_FIRST_KEY_BURST)
        self._queue: list[_Ticket] = []
        self._awaited_targets: list[str] = []
        self._day = clock.now().date()
        self._unsynced_writes = self._synced_writes = self._non_sign_up_writes = 0
        self._blocked_reason: str | None = None
        self._create_rejections: dict[str, RejectionStreak] = {}

    def block_writes(self, reason: str) -> None:
        """Record that OpenRouter rejects the management key, so that no action is started.

        `acquire` does not enforce this. Callers check `blocked_reason`.
        """
        with self._lock:
            self._blocked_reason = reason

    def unblock_writes(self) -> None:
        """Lift the block, because the management key works again."""
        with self._lock:
            self._blocked_reason = None

    def blocked_reason(self) -> str | None:
        """Return the error for which writes are blocked, or None if they are allowed."""
        with self._lock:
            return self._blocked_reason

    def record_create_rejection(self, error_message: str) -> None:
        """Record that OpenRouter rejected the creation of a key with this error message.

        This starts or extends the backoff that `create_backoff_until` returns for the message.
        """
        with self._lock:
            now = self._clock.now()
            streak = self._create_rejections.get(
                error_message, RejectionStreak(now, now)
            ).with_rejection(now)
            unexpired = {
                message: other
                for message, other in self._create_rejections.items()
                if not other.is_expired(now)
            }
            self._create_rejections = {**unexpired, error_message: streak}

    def create_backoff_until(self, error_message: str, target: str) -> datetime | None:
        """Return until when a target backs off whose last create was rejected with this message.

        All such targets wait from the latest rejection of any of them, so that one retries on
        behalf of all: each rejected request counts against the daily quota. Returns None if this
        process has not seen the message recently.
        """
        with self._lock:
            streak = self._create_rejections.get(error_message)
        # Not a snapshot's time: a rejection after that would look as if the clock had been set back.
        if streak is None or streak.is_expired(self._clock.now()):
            return None
        return streak.compute_retry_time(target)

    def add_awaited(self, target: str) -> None:
        """Put a target's writes first and let them burst, because a backend waits for them.

        This includes a write that is already queued, even a routine one, because the awaited change
        cannot start before it. Each write keeps its priority's share of the daily quota.
        """
        with self._lock:
            self._awaited_targets.append(target)

    def remove_awaited(self, target: str) -> None:
        """Undo one call of `add_awaited`."""
        with self._lock:
            self._awaited_targets.remove(target)

    def acquire(
        self,
        priority: WritePriority = WritePriority.SCHEDULED,
        target: str | None = None,
        *,
        is_retry: bool = False,
    ) -> None:
        """Block until one write may be sent, and count it against the daily quota.

        An urgent write skips the queue, and ignores both a long pause and the quota, so that a
        wrong response cannot keep a leaked key working for hours. `ACCESS_ENDED` ignores a long
        pause for the same reason, but queues.

        Args:
            target: the name of the target whose key is changed.
            is_retry: whether the target's last action failed. A retry never bursts.

        Raises:
            TransientError: the wait is too long. Retry after `retry_after`.
            ShutdownRequestedError: the process was asked to stop.
        """
        ticket = _Ticket(priority, target, is_retry, self._clock.monotonic())
        is_sign_up = priority is WritePriority.SIGN_UP
        poll_interval = _SIGN_UP_POLL_INTERVAL_SECONDS if is_sign_up else _POLL_INTERVAL_SECONDS
        with self._lock:
            self._queue.append(ticket)
        try:
            # The wait is recomputed on each poll, because a more urgent ticket or a 429 may arrive.
            while (remaining := self._try_acquire(ticket)) > 0:
                if self._is_stopping():
                    raise ShutdownRequestedError("asked to stop")
                self._clock.sleep(min(remaining, poll_interval))
        finally:
            # After an exception, a leftover ticket would delay every ticket behind it.
            with self._lock:
                if ticket in self._queue:
                    self._queue.remove(ticket)

    def _try_acquire(self, ticket: _Ticket) -> float:
        """Take the permit and return 0 if the ticket is due, or else return the seconds to wait.

        Taking the permit dequeues the ticket and counts one write against the daily quota. Too
        long a wait raises `TransientError`.
        """
        # One critical section, so that two workers cannot both take the same permit.
        with self._lock:
            now = self._clock.monotonic()
            position = sorted(self._queue, key=self._rank).index(ticket)
            wait = until_turn = self._seconds_until_turn(ticket.priority, position, now)
            if ticket.priority is not WritePriority.URGENT:
                # This part reschedules nothing, or a burst would cut a single run short.
                wait = max(wait, self._recent_writes.seconds_until_room(now))
            if wait <= 0:
                self._next_permit_at = max(self._next_permit_at, now) + self._write_interval_seconds
            elif self._may_burst(ticket, position, now):
                self._next_permit_at = max(self._next_permit_at, now + self._write_interval_seconds)
                if ticket.target not in self._awaited_targets:
                    self._recent_first_key_bursts.record_write(now)
            elif until_turn > MAX_WAIT_SECONDS or now - ticket.queued_at > _MAX_QUEUED_SECONDS:
                # Checked on every poll, so that a later 429 cannot tie up queued workers for hours.
                raise self._build_wait_error(ticket.priority, wait)
            else:
                return wait
            self._queue.remove(ticket)
            self._recent_writes.record_write(now)
            self._reset_quota_if_new_day()
            self._unsynced_writes += 1
            self._non_sign_up_writes += ticket.priority is not WritePriority.SIGN_UP
            return 0.0

    def _rank(self, ticket: _Ticket) -> WritePriority:
        """Return the priority by which a ticket is ordered. The caller holds the lock.

        Sign-ups and limit changes share one rank, so that a flood of either does not starve the
        other.
        """
        if ticket.target in self._awaited_targets:
            return WritePriority.URGENT
        is_sign_up = ticket.priority is WritePriority.SIGN_UP
        return WritePriority.LIMIT_CHANGE if is_sign_up else ticket.priority

    def _may_burst(self, ticket: _Ticket, position: int, now: float) -> bool:
        """Return whether a ticket may go before its turn. The caller holds the lock.

        The minute must also have room for the `position` tickets that are ahead of this ticket.
        """
        # A burst at the end of a pause would provoke the next 429.
        was_throttled = now < self._throttled_until_monotonic + _WINDOW_SECONDS
        if ticket.is_retry or was_throttled or self._is_quota_exhausted(ticket.priority):
            return False
        is_eligible = ticket.target in self._awaited_targets or (
            ticket.priority is WritePriority.SIGN_UP
            and self._recent_first_key_bursts.has_room(1, now)
        )
        return is_eligible and self._recent_writes.has_room(position + 1, now)

    def _seconds_until_turn(self, priority: WritePriority, position: int, now: float) -> float:
        """Return how long a ticket must wait for its turn. The caller holds the lock.

        An urgent ticket waits only for a short pause after a 429. Any other waits for its turn in
        the queue, or until midnight UTC if its share of the quota is used.
        """
        pause = self._throttled_until_monotonic - now
        if (
            priority in (WritePriority.URGENT, WritePriority.ACCESS_ENDED)
            and pause > MAX_URGENT_WAIT_SECONDS
        ):
            pause = 0.0
        if priority is WritePriority.URGENT:
            return max(pause, 0.0)
        if self._is_quota_exhausted(priority):
            return self._seconds_until_midnight()
        return max(pause, self._next_permit_at - now, 0.0) + position * self._write_interval_seconds

    def _is_quota_exhausted(self, priority: WritePriority) -> bool:
        """Return whether a priority's share of the quota is used. The caller holds the lock.

        The result is False without a quota. The counters are reset first if the UTC day has
        changed.
        """
        self._reset_quota_if_new_day()
        if self._writes_per_day is None:
            return False
        total_writes = self._unsynced_writes + self._synced_writes
        # The priorities of other processes' writes are unknown, so they all count as sign-ups.
        is_sign_up_quota_used = (
            total_writes - self._non_sign_up_writes
            >= _SIGN_UP_QUOTA_FRACTION * self._writes_per_day
        )
        return total_writes >= _DAILY_QUOTA_FRACTION[priority] * self._writes_per_day or (
            priority is WritePriority.SIGN_UP and is_sign_up_quota_used
        )

    def _reset_quota_if_new_day(self) -> None:
        """Zero the write counters if the UTC day has changed. The caller holds the lock."""
        today = self._clock.now().date()
        if today != self._day:
            self._day = today
            self._unsynced_writes = self._synced_writes = self._non_sign_up_writes = 0

    def _seconds_until_midnight(self) -> float:
        now = self._clock.now()
        midnight = datetime.combine(now.date() + timedelta(days=1), time(), now.tzinfo)
        return (midnight - now).total_seconds()

    def _build_wait_error(self, priority: WritePriority, wait: float) -> TransientError:
        """Return the error for too long a wait, with its cause: a 429, the quota or the queue."""
        is_throttled = self._clock.monotonic() + wait <= self._throttled_until_monotonic
        cause = f"Writes are queued for {wait:.0f} s"
        if is_throttled:
            cause = f"The pause ends at {self._throttled_until_utc:%H:%M:%S} UTC"
        elif self._is_quota_exhausted(priority):
            cause = (
                f"{self._unsynced_writes + self._synced_writes} of the account's "
                f"{self._writes_per_day} daily key changes are used, and the rest is reserved "
                "for more urgent work (openrouter.writes_per_day)"
            )
        return TransientError(
            "openrouter",
            "wait for the rate limiter",
            cause,
            retry_after=wait,
            pauses_writes=is_throttled,
        )

    def quota_used_fraction(self) -> float:
        """Return the fraction of today's quota that is known to be used, or 0 without a quota."""
        with self._lock:
            self._reset_quota_if_new_day()
            total_writes = self._unsynced_writes + self._synced_writes
            return total_writes / self._writes_per_day if self._writes_per_day else 0.0

    def unsynced_writes(self) -> tuple[date, int]:
        """Return the UTC day, and this process's writes that the shared count lacks."""
        with self._lock:
            self._reset_quota_if_new_day()
            return self._day, self._unsynced_writes

    def mark_writes_synced(self, day: date, own: int, others: int) -> None:
        """Record that `own` writes were added to a shared count that was `others` before.

        Does nothing if `day` is no longer the day of the counters.
        """
        with self._lock:
            # The counters are reset if midnight passed during the sync.
            if day == self._day:
                # Subtract instead of resetting, because workers may have written in the meantime.
                self._unsynced_writes -= own
                self._synced_writes = others + own

    def throttle(self, seconds: float | None) -> None:
        """Pause writes after a 429 response. An existing pause is never shortened.

        Without `seconds`, a call during a pause has no effect.

        Args:
            seconds: the delay that the response specified, or None for exponential backoff.
        """
        with self._lock:
            now = self._clock.monotonic()
            if seconds is None:
                # Requests that were in flight together count as one 429.
                if now < self._throttled_until_monotonic:
                    return
                is_consecutive = now - self._throttled_until_monotonic < _MAX_THROTTLE_SECONDS
                self._throttle_backoff_seconds = (
                    min(2 * self._throttle_backoff_seconds, _MAX_THROTTLE_SECONDS)
                    if is_consecutive
                    else _INITIAL_THROTTLE_SECONDS
                )
                seconds = self._throttle_backoff_seconds
            until = now + seconds
            if until > self._throttled_until_monotonic:
                self._throttled_until_monotonic = until
                self._throttled_until_utc = self._clock.now() + timedelta(seconds=seconds)

    def throttled_until(self) -> datetime | None:
        """Return the wall-clock time at which the pause after a 429 ends, or None without one."""
        with self._lock:
            is_throttled = self._clock.monotonic() < self._throttled_until_monotonic
            return self._throttled_until_utc if is_throttled else None
