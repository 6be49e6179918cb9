"""A pool of worker threads with a priority queue, which runs one task per target at a time."""

import heapq
import itertools
import logging
import threading
from collections.abc import Callable, Iterable
from enum import IntEnum
from functools import partial

from rotator.core.target import Target
from rotator.daemon.controller.watchdog import ActivityTracker
from rotator.structs import Frozen

_log = logging.getLogger("rotator.daemon.workers")


class TaskPriority(IntEnum):
    """The priority of a task. Lower values go first."""

    URGENT = 0
    """A key must be stopped or replaced. Such writes do not queue at the rate limiter."""
    AWAITED = 1
    """A backend is waiting for the result."""
    NEW = 2
    """A customer may be waiting for the first key, but may also be one of an import's thousands."""
    ROUTINE = 3


class _Task(Frozen, order=True):
    """Queued work for the target `name`. The smallest task runs first.

    Attributes:
        sequence: keeps otherwise equal tasks in the order of submission. It is unique, so the
            fields after it are never compared.
    """

    priority: TaskPriority
    due: float
    sequence: int
    name: str
    work: Callable[[], None]
    on_done: Callable[[], object]


class WorkerPool:
    """A fixed number of workers that share one queue, and two extra workers that skip routine tasks.

    During bulk work, all general workers wait for the rate limiter. One extra worker then serves
    customers. Because that worker can wait too, the other one takes only urgent tasks. A task whose
    target is busy is set aside until the target is free, so that it does not occupy a worker.

    Any thread may submit tasks. `_condition` protects `_queue`, `_waiting_by_busy_target` and
    `_stopped`. It is never held while a task's `work` or `on_done` runs.
    """

    def __init__(self, count: int, activity_tracker: ActivityTracker) -> None:
        """Start `count` general workers and the extra workers, all as daemon threads."""
        self._activity_tracker = activity_tracker
        self._condition = threading.Condition()
        self._queue: list[_Task] = []
        self._waiting_by_busy_target: dict[str, list[_Task]] = {}
        """Has a key for each target with a running task. The value lists the tasks set aside."""
        self._sequence = itertools.count()
        self._stopped = False
        lowest_priorities = {f"worker-{index}": TaskPriority.ROUTINE for index in range(count)}
        lowest_priorities["worker-customers"] = TaskPriority.NEW
        lowest_priorities["worker-urgent"] = TaskPriority.URGENT
        for name, lowest in lowest_priorities.items():
            threading.Thread(
                target=self._run_worker, args=(lowest,), name=name, daemon=True
            ).start()

    def submit(
        self,
        name: str,
        work: Callable[[], None],
        *,
        priority: TaskPriority = TaskPriority.ROUTINE,
        due: float = 0.0,
        on_done: Callable[[], object] = lambda: None,
    ) -> None:
        """Queue work for a target. It runs as soon as a worker and the target are both free.

        Args:
            name: the target's name.
            work: the function to run. An exception from it is logged.
            due: orders tasks of equal priority, smallest first.
            on_done: is called exactly once: by the worker after `work`, or by the thread that drops
                the task because the pool is stopped.
        """
        task = _Task(priority, due, next(self._sequence), name, work, on_done)
        with self._condition:
            if not self._stopped:
                self._push_task(task)
                return
        on_done()

    def map[T](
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
                priority=TaskPriority.URGENT if is_urgent(target.name) else TaskPriority.ROUTINE,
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
        # Wake all workers, because `notify` might only wake an extra one, which may skip the task.
        self._condition.notify_all()

    def _take_next_task(self, lowest_priority: TaskPriority) -> _Task | None:
        """Wait for a task whose target is free, mark the target as busy, and return the task.

        Returns None once the pool is stopped.
        """
        with self._condition:
            while not self._stopped:
                while self._queue and self._queue[0].priority <= lowest_priority:
                    task = heapq.heappop(self._queue)
                    if task.name not in self._waiting_by_busy_target:
                        self._waiting_by_busy_target[task.name] = []
                        return task
                    self._waiting_by_busy_target[task.name].append(task)
                self._condition.wait()
        return None

    def _run_worker(self, lowest_priority: TaskPriority) -> None:
        """Run tasks until the pool is stopped. This is the main function of each worker thread."""
        while (task := self._take_next_task(lowest_priority)) is not None:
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
