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

from rotator.core.model.backoff import Refusals
from rotator.errors import Stopping, Transient
from rotator.ports import Clock

LONGEST_WAIT = 20.0
"""Seconds that a worker waits for its place; a longer wait goes back to the scheduler."""

URGENT_WAIT = 3.0
"""Seconds that urgent work waits. After that it tries in spite of a pause."""

_FIRST_PAUSE, _LONGEST_PAUSE = 2.0, 60.0
"""Seconds of a pause if a 429 does not say how long. Each in a row is twice as long."""

_NAP = 0.5


class Rank(IntEnum):
    """Whose turn is first."""

    URGENT = 0
    """A leaked or dead key, or one that must be switched off or on."""
    NEW = 1
    """A new limit, which somebody is waiting for."""
    SIGN_UP = 2
    """A first key. Somebody waits for it, too, or it is one of thousands for a bot."""
    ENDED = 3
    """The key of a customer who has left. It may not work, but thousands may end at one midnight."""
    SCHEDULED = 4


_SHARE_OF_DAY = dict.fromkeys(Rank, 0.98) | {Rank.URGENT: 1.0, Rank.SCHEDULED: 0.9}
_SHARE_OF_SIGN_UPS = 0.8


def _turn(place: tuple[Rank, int]) -> tuple[Rank, int]:
    """Return whose turn is first: neither thousands of sign-ups nor of new limits hold up the others."""
    rank, number = place
    return (Rank.NEW if rank is Rank.SIGN_UP else rank), number


class Gate:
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
        self._gap = 60.0 / writes_per_minute
        self._per_day = writes_per_day
        self._stopping = stopping
        self._lock = threading.Lock()
        self._next = clock.monotonic()
        self._paused_until = float("-inf")
        self._unsaid = _FIRST_PAUSE
        self._pause_ends = clock.now()
        self._queue: list[tuple[Rank, int]] = []
        self._numbers = count()
        self._day = clock.now().date()
        self._own = self._shared = self._no_sign_ups = 0
        self._refused: str | None = None
        self._refusals: dict[str, Refusals] = {}

    def refuse(self, why: str) -> None:
        """Stop all changes, because our own credential is refused."""
        with self._lock:
            self._refused = why

    def accept(self) -> None:
        """Allow changes again."""
        with self._lock:
            self._refused = None

    def refused(self) -> str | None:
        """Return why all changes are stopped, or None."""
        with self._lock:
            return self._refused

    def refuse_key(self, words: str) -> None:
        """Note in which words OpenRouter refused to create a key."""
        now = self._clock.now()
        with self._lock:
            found = self._refusals.get(words, Refusals(now, now)).and_at(now)
            lasting = {each: at for each, at in self._refusals.items() if not at.is_over(now)}
            self._refusals = {**lasting, words: found}

    def refused_until(self, words: str, target: str, now: datetime) -> datetime | None:
        """Return until when a target waits whose last key was refused in some words, or None."""
        with self._lock:
            found = self._refusals.get(words)
        return found.next_try(target, now) if found is not None else None

    def obtain(self, rank: Rank = Rank.SCHEDULED) -> None:
        """Wait for a place for one write.

        Urgent work does not queue, and is tried even during a long pause or after the day's last
        write: a leaked key must not work for hours because of a wrong answer. Nor must one of a
        customer who has left, but that one queues.

        Raises:
            Transient: the wait would be too long; try again after `retry_after`.
            Stopping: the process was asked to stop.
        """
        place = rank, next(self._numbers)
        with self._lock:
            insort(self._queue, place, key=_turn)
            wait = self._wait(place)
            if wait > LONGEST_WAIT:
                self._queue.remove(place)
                raise self._too_long(rank, wait)
        try:
            while (left := self._take(place)) > 0:
                if self._stopping():
                    raise Stopping("asked to stop")
                self._clock.sleep(min(left, _NAP))
        finally:
            with self._lock:
                if place in self._queue:
                    self._queue.remove(place)

    def _take(self, place: tuple[Rank, int]) -> float:
        """Take the place if its time has come, and return how long that will be otherwise."""
        with self._lock:
            if (wait := self._wait(place)) > 0:
                return wait
            self._queue.remove(place)
            self._next = max(self._next, self._clock.monotonic()) + self._gap
            self._begin_day()
            self._own += 1
            self._no_sign_ups += place[0] is not Rank.SIGN_UP
            return 0.0

    def _wait(self, place: tuple[Rank, int]) -> float:
        """Return for how many seconds a place in the queue has to wait, as things are."""
        now = self._clock.monotonic()
        pause = self._paused_until - now
        if place[0] in (Rank.URGENT, Rank.ENDED) and pause > URGENT_WAIT:
            pause = 0.0
        if place[0] is Rank.URGENT:
            return max(pause, 0.0)
        if self._is_spent(place[0]):
            return self._until_midnight()
        return max(pause, self._next - now, 0.0) + self._queue.index(place) * self._gap

    def _is_spent(self, rank: Rank) -> bool:
        """Tell whether the day has no more writes for work of a rank."""
        self._begin_day()
        if self._per_day is None:
            return False
        made = self._own + self._shared  # what other processes made may all be sign-ups
        many = made - self._no_sign_ups >= _SHARE_OF_SIGN_UPS * self._per_day
        return made >= _SHARE_OF_DAY[rank] * self._per_day or (rank is Rank.SIGN_UP and many)

    def _begin_day(self) -> None:
        today = self._clock.now().date()
        if today != self._day:
            self._day, self._own, self._shared, self._no_sign_ups = today, 0, 0, 0

    def _until_midnight(self) -> float:
        now = self._clock.now()
        midnight = datetime.combine(now.date() + timedelta(days=1), time(), now.tzinfo)
        return (midnight - now).total_seconds()

    def _too_long(self, rank: Rank, wait: float) -> Transient:
        paused = self._clock.monotonic() + wait <= self._paused_until
        why = f"Writes are queued for {wait:.0f} s"
        if paused:
            why = f"The pause ends at {self._pause_ends:%H:%M:%S} UTC"
        elif self._is_spent(rank):
            why = (
                f"{self._own + self._shared} of the account's {self._per_day} changes a day are made, and the "
                "rest is kept for other work (openrouter.writes_per_day)"
            )
        return Transient(
            "openrouter", "wait for a place", why, retry_after=wait, pauses_writes=paused
        )

    def share_of_day(self) -> float:
        """Return how much of the account's changes of this day is used, as far as known; 1 is all."""
        with self._lock:
            self._begin_day()
            return (self._own + self._shared) / self._per_day if self._per_day else 0.0

    def unshared(self) -> tuple[date, int]:
        """Return the day (UTC), and how many writes of it no other process knows of."""
        with self._lock:
            self._begin_day()
            return self._day, self._own

    def share(self, day: date, own: int, others: int) -> None:
        """Note that others know of some writes, and how many they made themselves."""
        with self._lock:
            if day == self._day:
                self._own -= own
                self._shared = others + own

    def pause(self, seconds: float | None) -> None:
        """Send no write for a while (a 429 said so). If it did not say how long, try after longer waits."""
        with self._lock:
            now = self._clock.monotonic()
            if seconds is None:
                if now < self._paused_until:
                    return
                again = now - self._paused_until < _LONGEST_PAUSE
                self._unsaid = min(2 * self._unsaid, _LONGEST_PAUSE) if again else _FIRST_PAUSE
                seconds = self._unsaid
            until = now + seconds
            if until > self._paused_until:
                self._paused_until = until
                self._pause_ends = self._clock.now() + timedelta(seconds=seconds)

    def paused_until(self) -> datetime | None:
        """Return until when writes are paused by the local clock, or None."""
        with self._lock:
            paused = self._clock.monotonic() < self._paused_until
            return self._pause_ends if paused else None
