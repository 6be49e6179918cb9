"""The watchdog's activity tracking, background jobs, and timers."""

import threading
from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from rotator.daemon.controller.timers import TimerScheduler
from rotator.daemon.controller.watchdog import (
    MAX_SECONDS_BETWEEN_CALLS,
    ActivityTracker,
    track_port_calls,
)
from rotator.daemon.jobs import BackgroundJob
from tests.support.clock import ManualClock


def lateness(clock: ManualClock, progress: ActivityTracker) -> list[bool]:
    """Return whether each tracked activity is past its deadline."""
    return [activity.deadline < clock.monotonic() for activity in progress.activities()]


class Port:
    """A fake port whose calls take simulated time."""

    def __init__(self, clock: ManualClock, progress: ActivityTracker) -> None:
        self.clock, self.progress = clock, progress
        self.late: list[bool] = []

    def ask(self, seconds: float) -> str:
        self.clock.advance(seconds=seconds)
        self.late += lateness(self.clock, self.progress)
        return "answer"

    def fail(self) -> None:
        raise ValueError("no")


def test_a_call_is_late_only_past_its_own_outer_deadline() -> None:
    clock = ManualClock()
    progress = ActivityTracker(clock)
    port = Port(clock, progress)
    tracked = track_port_calls(port, "vault", progress, lambda _: 30.0)
    with progress.track_task("billing-api"):
        assert tracked.ask(30.0) == "answer"
        assert tracked.ask(31.0) == "answer"
        with pytest.raises(ValueError, match="no"):
            tracked.fail()
        (between,) = progress.activities()
        assert (between.task, between.call) == ("billing-api", None)
        assert lateness(clock, progress) == [False]
        clock.advance(seconds=MAX_SECONDS_BETWEEN_CALLS + 1)
        assert lateness(clock, progress) == [True]
    assert port.late == [False, True]
    assert progress.activities() == ()


def test_a_job_may_wait_for_hours_but_not_in_one_call() -> None:
    """The startup job waits for Vault, and a resync waits for all of its workers."""
    clock = ManualClock()
    progress = ActivityTracker(clock)
    port = Port(clock, progress)
    late: list[bool] = []

    def work() -> None:
        clock.advance(seconds=36000)
        late.extend(lateness(clock, progress))
        track_port_calls(port, "vault", progress, lambda _: 30.0).ask(31.0)

    job = BackgroundJob("start", work, progress)
    job.start()
    job.join(30)
    assert late == [False]
    assert port.late == [True]


def test_a_call_from_an_untracked_thread_is_not_recorded() -> None:
    clock = ManualClock()
    progress = ActivityTracker(clock)
    port = Port(clock, progress)
    assert track_port_calls(port, "vault", progress, lambda _: 1.0).ask(5.0) == "answer"
    assert port.late == []


def test_a_job_that_is_triggered_while_running_runs_exactly_once_more() -> None:
    runs = threading.Semaphore(0)
    started, proceed = threading.Event(), threading.Event()
    count: list[int] = []

    def work() -> None:
        count.append(len(count))
        started.set()
        proceed.wait(30)
        runs.release()

    job = BackgroundJob("work", work, ActivityTracker(SystemClock()))
    job.start()
    assert started.wait(30)
    for _ in range(10):
        job.start()
    proceed.set()
    job.join(30)
    assert runs.acquire(timeout=240)
    assert runs.acquire(timeout=240)
    assert count == [0, 1]


def test_a_job_survives_an_exception(caplog: pytest.LogCaptureFixture) -> None:
    finished = threading.Event()
    errors = [ValueError("a defect")]

    def work() -> None:
        if errors:
            raise errors.pop()
        finished.set()

    job = BackgroundJob("work", work, ActivityTracker(SystemClock()))
    while not finished.wait(0.01):
        job.start()
    job.join(30)
    assert "unexpected ValueError in job work" in caplog.text


def test_a_schedule_runs_a_job_once_at_its_time() -> None:
    schedule, calls, finished = TimerScheduler(), list[str](), threading.Event()

    def soon() -> None:
        calls.append("soon")
        finished.set()

    schedule.start()
    schedule.run_after(timedelta(hours=1), lambda: calls.append("late"), "job")
    schedule.run_after(timedelta(0), soon, "job")
    assert finished.wait(30)
    schedule.stop()
    assert calls == ["soon"]
