"""What each thread is doing, so that one that hangs is noticed.

Work on a target may take long, because OpenRouter and Vault may. A single call may not: every
adapter gives up at a deadline.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, TypeVar, cast

from rotator.errors import ServiceError
from rotator.ports import Clock

P = TypeVar("P")

MAX_SECONDS_BETWEEN_CALLS = 300.0
"""Seconds that a thread may work on a target without a call. It may have to wait for its turn to
write to OpenRouter."""


@dataclass(frozen=True, slots=True)
class ThreadActivity:
    """What one thread is doing.

    Attributes:
        thread: its name.
        task: the target or the job that it works on.
        call: the call that it waits for, such as ``openrouter.create``, or None.
        since: the monotonic time at which that call began, or the last one ended.
        deadline: the monotonic time after which the thread counts as hanging.
    """

    thread: str
    task: str
    call: str | None
    since: float
    deadline: float


class ActivityTracker:
    """What all threads are doing. Safe to use from several threads."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._activities: dict[int, ThreadActivity] = {}

    def activities(self) -> tuple[ThreadActivity, ...]:
        """Return what each busy thread is doing."""
        return tuple(self._activities.copy().values())

    @contextmanager
    def track_task(
        self, name: str, max_seconds_between_calls: float = MAX_SECONDS_BETWEEN_CALLS
    ) -> Iterator[None]:
        """Note that this thread works on something inside the block.

        Args:
            name: what it works on.
            max_seconds_between_calls: how many seconds it may take between two calls.
        """
        thread, now = threading.current_thread(), self._clock.monotonic()
        self._activities[threading.get_ident()] = ThreadActivity(
            thread.name, name, None, now, now + max_seconds_between_calls
        )
        try:
            yield
        finally:
            del self._activities[threading.get_ident()]

    @contextmanager
    def track_call(self, name: str, longest: float) -> Iterator[None]:
        """Note that this thread waits for a call inside the block, for some seconds at most."""
        thread = threading.get_ident()
        task = self._activities.get(thread)
        if task is None:
            yield
            return
        now = self._clock.monotonic()
        self._activities[thread] = replace(task, call=name, since=now, deadline=now + longest)
        try:
            yield
        finally:
            now = self._clock.monotonic()
            between = task.deadline - task.since
            self._activities[thread] = replace(task, since=now, deadline=now + between)


def track_port_calls(
    port: P,
    name: str,
    progress: ActivityTracker,
    longest: Callable[[str], float],
    failed: Callable[[ServiceError], None] = lambda _: None,
) -> P:
    """Return a port whose calls are noted.

    Args:
        name: its name in the notes.
        progress: takes the notes.
        longest: returns how many seconds a call of some method may take.
        failed: hears why a call failed.
    """

    class Watched:
        def __getattr__(self, method: str) -> Any:
            found = getattr(port, method)

            def call(*arguments: Any, **named: Any) -> Any:
                with progress.track_call(f"{name}.{method}", longest(method)):
                    try:
                        return found(*arguments, **named)
                    except ServiceError as error:
                        failed(error)
                        raise

            return call

    return cast("P", Watched())
