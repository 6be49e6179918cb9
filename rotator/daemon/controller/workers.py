"""A pool of worker threads with a priority queue, which runs one task per target at a time."""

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
    """Queued work for the target `name`. The smallest task runs first.

    Attributes:
        priority: ``(not urgent, due)``, so that urgent tasks come first, and then the earliest.
        sequence: keeps tasks with equal priority in the order of submission.
    """

    priority: tuple[bool, float]
    sequence: int
    name: str = field(compare=False)
    work: Callable[[], None] = field(compare=False)
    on_done: Callable[[], object] = field(compare=False)

    @property
    def is_urgent(self) -> bool:
        return not self.priority[0]


class WorkerPool:
    """A fixed number of workers that share one queue, and an extra worker for urgent tasks only.

    The extra worker lets an urgent task start while all others are busy with routine work. A task
    whose target is busy is set aside until the target is free, so that it does not occupy a worker.

    Any thread may submit tasks. `_condition` protects `_queue`, `_waiting_by_busy_target` and
    `_stopped`. It is never held while a task's `work` or `on_done` runs.
    """

    def __init__(self, count: int, activity_tracker: ActivityTracker) -> None:
        """Start `count` general workers and the urgent worker, all as daemon threads."""
        self._activity_tracker = activity_tracker
        self._condition = threading.Condition()
        self._queue: list[_Task] = []
        self._waiting_by_busy_target: dict[str, list[_Task]] = {}
        """Has a key for each target with a running task. The value lists the tasks set aside."""
        self._sequence = itertools.count()
        self._stopped = False
        for index in range(count + 1):
            name, urgent_only = (
                (f"worker-{index}", False) if index < count else ("worker-urgent", True)
            )
            threading.Thread(
                target=self._run_worker, args=(urgent_only,), name=name, daemon=True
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
        """Queue work for a target. It runs as soon as a worker and the target are both free.

        Args:
            name: the target's name.
            work: the function to run. An exception from it is logged.
            urgent: whether the task precedes all tasks that are not urgent.
            due: orders tasks of equal urgency, smallest first.
            on_done: is called exactly once: by the worker after `work`, or by the thread that drops
                the task because the pool is stopped.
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
        is_urgent: Callable[[str], bool] = lambda _: False,
    ) -> list[T]:
        """Run `work` for each target in the pool, and block until all tasks have ended.

        A worker must not call this, because it could wait for its own target.

        Args:
            is_urgent: returns whether a target's task is urgent, given the target's name.

        Returns:
            The results, in any order. A task that raised, or that `stop` dropped, has none.
        """
        results: list[T] = []
        finished = threading.Semaphore(0)
        count = 0
        for target in targets:
            self.submit(
                target.name,
                partial(lambda target: results.append(work(target)), target),
                urgent=is_urgent(target.name),
                on_done=finished.release,
            )
            count += 1
        for _ in range(count):
            finished.acquire()
        return results

    def stop(self) -> None:
        """Drop the tasks that have not started, and accept no more. Running tasks continue."""
        with self._condition:
            self._stopped = True
            dropped = [*self._queue, *itertools.chain(*self._waiting_by_busy_target.values())]
            self._queue.clear()
            self._waiting_by_busy_target.clear()
            self._condition.notify_all()
        # `map` waits for the callback of every task, including a dropped one.
        for task in dropped:
            task.on_done()

    def _push_task(self, task: _Task) -> None:
        """Add a task to the queue, and wake the workers. The caller holds `_condition`."""
        heapq.heappush(self._queue, task)
        # Wake all workers, because `notify` might only wake the urgent one, which may skip the
        # task.
        self._condition.notify_all()

    def _take_next_task(self, urgent_only: bool) -> _Task | None:  # noqa: FBT001 - a thread's argument
        """Wait for a task whose target is free, mark the target as busy, and return the task.

        Returns None once the pool is stopped.
        """
        with self._condition:
            while not self._stopped:
                while self._queue and (self._queue[0].is_urgent or not urgent_only):
                    task = heapq.heappop(self._queue)
                    if task.name not in self._waiting_by_busy_target:
                        self._waiting_by_busy_target[task.name] = []
                        return task
                    self._waiting_by_busy_target[task.name].append(task)
                self._condition.wait()
        return None

    def _run_worker(self, urgent_only: bool) -> None:  # noqa: FBT001 - a thread's argument
        """Run tasks until the pool is stopped. This is the main function of each worker thread."""
        while (task := self._take_next_task(urgent_only)) is not None:
            try:
                with self._activity_tracker.track_task(task.name):
                    task.work()
            except Exception as error:  # noqa: BLE001 - the thread serves other targets too
                _log.error(
                    "target %s: unexpected %s", task.name, type(error).__name__, exc_info=True
                )
            with self._condition:
                # Free the target and requeue its tasks. After `stop`, the target has no entry.
                for waiting_task in self._waiting_by_busy_target.pop(task.name, []):
                    self._push_task(waiting_task)
            task.on_done()
            del task  # or an idle worker would keep the task's data, such as a listing, in memory
