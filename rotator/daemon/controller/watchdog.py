"""Tracks what each worker and job is doing, so that a hung thread is detected.

A task has no overall deadline, because it can make many slow calls to OpenRouter and Vault. Each
single call has one, because every adapter has a timeout, and so does the time between calls.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import replace
from typing import Any, cast

from rotator.errors import ServiceError
from rotator.ports import Clock
from rotator.structs import Frozen

MAX_SECONDS_BETWEEN_CALLS = 300.0
"""How long a worker may go without a call. This includes waiting for the rate limiter."""


class ThreadActivity(Frozen):
    """What one thread is doing.

    Attributes:
        thread: the thread's name.
        task: the name of the target or job that the thread is working on.
        call: the call in progress, such as ``openrouter.create``, or None.
        since: the monotonic time at which the call started. Between calls, the time at which the
            last call ended or the task started.
        deadline: the monotonic time after which the thread counts as hung.
    """

    thread: str
    task: str
    call: str | None
    since: float
    deadline: float


class ActivityTracker:
    """The current activity of each busy thread.

    It is thread-safe without a lock: each thread only replaces its own entry, and readers take an
    atomic copy of the dictionary. A health check therefore never waits for a hung thread.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._activities: dict[int, ThreadActivity] = {}

    def activities(self) -> tuple[ThreadActivity, ...]:
        """Return the current activity of each busy thread."""
        return tuple(self._activities.copy().values())

    @contextmanager
    def track_task(
        self, name: str, max_seconds_between_calls: float = MAX_SECONDS_BETWEEN_CALLS
    ) -> Iterator[None]:
        """Register the current thread as busy for the duration of the block. Cannot be nested.

        Args:
            name: the target or job that the thread works on.
            max_seconds_between_calls: how long the thread may go without a call before it counts as
                hung.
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
    def track_call(self, name: str, max_seconds: float) -> Iterator[None]:
        """Record that the current thread is in a call, which counts as hung after `max_seconds`.

        Does nothing in a thread that is not inside `track_task`.
        """
        thread_id = threading.get_ident()
        task = self._activities.get(thread_id)
        if task is None:
            yield
            return
        now = self._clock.monotonic()
        self._activities[thread_id] = replace(
            task, call=name, since=now, deadline=now + max_seconds
        )
        try:
            yield
        finally:
            now = self._clock.monotonic()
            max_seconds_between_calls = task.deadline - task.since
            self._activities[thread_id] = replace(
                task, since=now, deadline=now + max_seconds_between_calls
            )


def track_port_calls[P](
    port: P,
    name: str,
    tracker: ActivityTracker,
    max_seconds_for: Callable[[str], float],
    on_error: Callable[[ServiceError], None] = lambda _: None,
) -> P:
    """Return a proxy for a port that reports each method call to the activity tracker.

    Args:
        name: the port's name in `ThreadActivity.call`, such as ``vault``.
        max_seconds_for: returns how long a call may take, given the method's name.
        on_error: receives each `ServiceError` in the calling thread, before it is re-raised.
    """

    class TrackedPort:
        def __getattr__(self, method: str) -> Any:
            port_method = getattr(port, method)

            def call(*args: Any, **kwargs: Any) -> Any:
                with tracker.track_call(f"{name}.{method}", max_seconds_for(method)):
                    try:
                        return port_method(*args, **kwargs)
                    except ServiceError as error:
                        on_error(error)
                        raise

            return call

    return cast("P", TrackedPort())
