"""Timers based on APScheduler, set up to run late jobs and to tolerate steps of the wall clock."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from rotator.adapters.clock import SystemClock


class _NoCatchUpIntervalTrigger(IntervalTrigger):  # type: ignore[misc]
    """An interval trigger that counts from the current time, and never catches up.

    APScheduler's own trigger enumerates every missed run, which exhausts memory if the clock is
    set forward by years (https://github.com/agronholm/apscheduler/issues/1066).
    """

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> datetime:  # noqa: ARG002
        """Return one interval after `now`, regardless of when the trigger last fired."""
        return now + timedelta(seconds=self.interval_length)


class TimerScheduler:
    """Runs functions periodically or after a delay. Any thread may add a timer.

    All functions share one thread, the timer thread, so they must not block. Slow work belongs in a
    `BackgroundJob` or in the worker pool.
    """

    def __init__(self) -> None:
        self._scheduler = BackgroundScheduler(
            timezone=UTC,
            executors={"default": ThreadPoolExecutor(1)},
            job_defaults={"misfire_grace_time": None, "coalesce": True, "max_instances": 1},
        )

    def start(self) -> None:
        """Start the scheduler's thread. Timers that were added earlier fire from now on."""
        self._scheduler.start()

    def stop(self) -> None:
        """Stop all timers, without waiting for a function that is running."""
        # APScheduler's thread dies with a traceback if the shutdown happens while it removes a job
        # that it has just submitted. `pause` prevents new submissions, and `get_jobs` waits for the
        # current one, because it takes the same lock.
        self._scheduler.pause()
        self._scheduler.get_jobs()
        self._scheduler.shutdown(wait=False)

    def run_every(self, interval: timedelta, work: Callable[[], object], name: str) -> None:
        """Run `work` at every interval. Replaces timer `name`, but never postpones its next run."""
        next_run_at = SystemClock().now() + interval
        if (previous := self._scheduler.get_job(name)) is not None:
            next_run_at = min(next_run_at, previous.next_run_time)
        self._scheduler.add_job(
            work,
            _NoCatchUpIntervalTrigger(seconds=interval.total_seconds(), timezone=UTC),
            id=name,
            next_run_time=next_run_at,
            replace_existing=True,
        )

    def run_after(self, delay: timedelta, work: Callable[[], object], name: str) -> None:
        """Run `work` once after a delay. Replaces the timer with the same name."""
        self._scheduler.add_job(
            work,
            DateTrigger(SystemClock().now() + max(timedelta(), delay), timezone=UTC),
            id=name,
            replace_existing=True,
        )

    def correct_for_clock_step(self) -> None:
        """Reschedule periodic timers that are more than one interval away.

        That happens when the clock is set back, because APScheduler waits for a wall-clock time
        (https://github.com/agronholm/apscheduler/issues/351).
        """
        now = SystemClock().now()
        for job in self._scheduler.get_jobs():
            if isinstance(job.trigger, _NoCatchUpIntervalTrigger):
                latest = now + job.trigger.interval
                if job.next_run_time > latest:
                    job.modify(next_run_time=latest)
