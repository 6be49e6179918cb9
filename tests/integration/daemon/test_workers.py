"""The worker pool serializes work per target, runs urgent work first and isolates failures."""

import threading
from collections.abc import Iterator
from functools import partial

import pytest

from rotator.adapters.clock import SystemClock
from rotator.core.target import RotationPolicy, SecretRef, Target
from rotator.daemon.controller.watchdog import ActivityTracker
from rotator.daemon.controller.workers import TaskPriority, WorkerPool

TIMEOUT_SECONDS = 30


@pytest.fixture
def single_worker() -> Iterator[WorkerPool]:
    workers = WorkerPool(1, ActivityTracker(SystemClock()))
    yield workers
    workers.stop()


@pytest.fixture
def four_workers() -> Iterator[WorkerPool]:
    workers = WorkerPool(4, ActivityTracker(SystemClock()))
    yield workers
    workers.stop()


def target(name: str) -> Target:
    return Target(name, SecretRef(f"secret/{name}", "KEY"), RotationPolicy())


def occupied(workers: WorkerPool, name: str, priority=TaskPriority.ROUTINE) -> threading.Event:
    """Keep a worker busy with a target until the returned event is set."""
    started, release = threading.Event(), threading.Event()

    def work() -> None:
        started.set()
        release.wait(TIMEOUT_SECONDS)

    workers.submit(name, work, priority=priority)
    assert started.wait(TIMEOUT_SECONDS)
    return release


def test_a_target_never_runs_concurrently_with_itself(four_workers: WorkerPool) -> None:
    active, most, guard = 0, 0, threading.Lock()
    finished = threading.Semaphore(0)

    def work() -> None:
        nonlocal active, most
        with guard:
            active += 1
            most = max(most, active)
        threading.Event().wait(0.001)
        with guard:
            active -= 1

    for _ in range(40):
        four_workers.submit("same", work, on_done=finished.release)
    assert all(finished.acquire(timeout=TIMEOUT_SECONDS) for _ in range(40))
    assert most == 1


def test_a_queued_run_of_a_busy_target_does_not_occupy_a_thread(single_worker: WorkerPool) -> None:
    workers = WorkerPool(2, ActivityTracker(SystemClock()))
    release = occupied(workers, "a")
    again, other = threading.Event(), threading.Event()
    workers.submit("a", again.set)
    workers.submit("b", other.set)
    assert other.wait(TIMEOUT_SECONDS)
    assert not again.is_set()
    release.set()
    assert again.wait(TIMEOUT_SECONDS)
    workers.stop()


def test_tasks_run_by_priority_and_then_by_how_long_they_are_due(single_worker):
    release = occupied(single_worker, "busy")
    extras = [occupied(single_worker, name, TaskPriority[name]) for name in ("NEW", "URGENT")]
    order = []
    finished = threading.Semaphore(0)
    tasks = [("URGENT", 99), ("AWAITED", 50), ("NEW", 30), ("ROUTINE", 10), ("ROUTINE", 20)]
    for priority, due in reversed(tasks):
        work = partial(order.append, (priority, due))
        single_worker.submit(
            f"due-{due}", work, priority=TaskPriority[priority], due=due, on_done=finished.release
        )
    release.set()
    assert all(finished.acquire(timeout=TIMEOUT_SECONDS) for _ in tasks)
    assert order == tasks
    for extra in extras:
        extra.set()


def test_waiting_customers_leave_a_worker_for_an_urgent_task(single_worker):
    releases = [occupied(single_worker, name, TaskPriority.AWAITED) for name in "ab"]
    started = threading.Event()
    single_worker.submit("c", started.set, priority=TaskPriority.AWAITED)
    releases.append(occupied(single_worker, "suspended", TaskPriority.URGENT))
    assert not started.is_set()
    for release in releases:
        release.set()


def test_a_failed_task_does_not_kill_its_worker_thread(single_worker: WorkerPool) -> None:
    reached = threading.Event()

    def fails() -> None:
        raise ValueError("a defect")

    single_worker.submit("a", fails)
    single_worker.submit("b", reached.set)
    assert reached.wait(TIMEOUT_SECONDS)


def test_a_stop_finishes_what_has_begun_and_drops_the_rest(single_worker: WorkerPool) -> None:
    release = occupied(single_worker, "busy")
    job_ran, ended = threading.Event(), threading.Event()
    single_worker.submit("waiting", job_ran.set, on_done=ended.set)
    single_worker.stop()
    assert ended.wait(TIMEOUT_SECONDS)
    late = threading.Event()
    single_worker.submit("late", job_ran.set, on_done=late.set)
    assert late.is_set()
    release.set()
    assert not job_ran.is_set()


def test_map_returns_all_results_except_those_of_failed_tasks(
    four_workers: WorkerPool, caplog: pytest.LogCaptureFixture
) -> None:
    def work(item: Target) -> str:
        if item.name == "t7":
            raise ValueError(item.name)
        return item.name

    results = four_workers.map(work, [target(f"t{number}") for number in range(20)])
    assert sorted(results) == sorted(f"t{number}" for number in range(20) if number != 7)
    assert "target t7: unexpected ValueError" in caplog.text


def test_a_map_that_is_stopped_returns_what_was_done(single_worker: WorkerPool) -> None:
    targets = [target(f"t{number}") for number in range(5)]
    started, release = threading.Event(), threading.Event()

    def work(item: Target) -> str:
        started.set()
        release.wait(TIMEOUT_SECONDS)
        return item.name

    results: list[list[str]] = []
    waiting = threading.Thread(target=lambda: results.append(single_worker.map(work, targets)))
    waiting.start()
    assert started.wait(TIMEOUT_SECONDS)
    single_worker.stop()
    release.set()
    waiting.join(TIMEOUT_SECONDS)
    assert results == [["t0"]]
