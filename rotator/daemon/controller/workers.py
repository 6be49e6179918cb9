"""Worker threads that never work on one target twice at once, and take urgent ones first."""

from __future__ import annotations

import heapq
import itertools
import logging
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from rotator.core.target import Target
from rotator.daemon.controller.watchdog import ActivityTracker

_log = logging.getLogger("rotator.daemon.workers")

T = TypeVar("T")


@dataclass(order=True, slots=True)
class _Task:
    priority: tuple[bool, float]
    sequence: int
    name: str = field(compare=False)
    work: Callable[[], None] = field(compare=False)
    on_done: Callable[[], object] = field(compare=False)

    @property
    def is_urgent(self) -> bool:
        return not self.priority[0]


class WorkerPool:
    """A fixed number of threads over one queue, and one more for what is urgent.

    If a target is busy, its next task waits without keeping a thread from other targets.
    """

    def __init__(self, count: int, progress: ActivityTracker) -> None:
        self._activity_tracker = progress
        self._condition = threading.Condition()
        self._queue: list[_Task] = []
        self._waiting_by_busy_target: dict[str, list[_Task]] = {}
        """The targets that are worked on, each with the tasks that wait for it."""
        self._sequence = itertools.count()
        self._stopped = False
        for index in range(count + 1):
            name, urgent = (f"worker-{index}", False) if index < count else ("worker-urgent", True)
            threading.Thread(
                target=self._run_worker, args=(urgent,), name=name, daemon=True
            ).start()

    def submit(
        self,
        name: str,
        work: Callable[[], None],
        *,
        urgent: bool = False,
        due: float = 0.0,
        on_done: Callable[[], object] = lambda: None,
    ) -> None:
        """Do some work on a target as soon as a thread and the target are free.

        Args:
            name: the target's.
            work: the work. If it raises, that is logged.
            urgent: whether it goes before everything that is not.
            due: of two tasks that are as urgent, the one with the smaller number goes first.
            on_done: is called at the end, even if the task was dropped by a stop.
        """
        task = _Task((not urgent, due), next(self._sequence), name, work, on_done)
        with self._condition:
            if not self._stopped:
                self._push_task(task)
                return
        on_done()

    def map(
        self,
        work: Callable[[Target], T],
        targets: Iterable[Target],
        urgent: Callable[[str], bool] = lambda _: False,
    ) -> list[T]:
        """Do the same work on many targets, and wait until it is done.

        Returns:
            What the work returned, in any order. What a stop dropped is missing.
        """
        results: list[T] = []
        ended = threading.Semaphore(0)
        count = 0
        for target in targets:
            self.submit(
                target.name,
                partial(lambda each: results.append(work(each)), target),
                urgent=urgent(target.name),
                on_done=ended.release,
            )
            count += 1
        for _ in range(count):
            ended.acquire()
        return results

    def stop(self) -> None:
        """Drop what has not begun. What has begun goes on."""
        with self._condition:
            self._stopped = True
            dropped = [*self._queue, *itertools.chain(*self._waiting_by_busy_target.values())]
            self._queue.clear()
            self._waiting_by_busy_target.clear()
            self._condition.notify_all()
        for task in dropped:
            task.on_done()

    def _push_task(self, task: _Task) -> None:
        """Queue a task; the lock is held."""
        heapq.heappush(self._queue, task)
        self._condition.notify_all()  # one of them takes only what is urgent

    def _take_next_task(self, urgent: bool) -> _Task | None:  # noqa: FBT001 - a thread's argument
        """Return the next task, or the next urgent one, or None after a stop."""
        with self._condition:
            while not self._stopped:
                while self._queue and (self._queue[0].is_urgent or not urgent):
                    task = heapq.heappop(self._queue)
                    if task.name not in self._waiting_by_busy_target:
                        self._waiting_by_busy_target[task.name] = []
                        return task
                    self._waiting_by_busy_target[task.name].append(task)
                self._condition.wait()
        return None

    def _run_worker(self, urgent: bool) -> None:  # noqa: FBT001 - a thread's argument
        while (task := self._take_next_task(urgent)) is not None:
            try:
                with self._activity_tracker.track_task(task.name):
                    task.work()
            except Exception as error:  # noqa: BLE001 - the thread serves other targets too
                _log.error("target %s: %s", task.name, type(error).__name__, exc_info=True)
            with self._condition:
                for waiting in self._waiting_by_busy_target.pop(task.name, []):
                    self._push_task(waiting)
            task.on_done()
            del task  # an idle thread would keep what the last task knew
