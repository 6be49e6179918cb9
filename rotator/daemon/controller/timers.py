"""APScheduler, without its traps: it never skips a late run, and a clock that is set does no harm."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from rotator.adapters.clock import SystemClock


class _NoCatchUpIntervalTrigger(IntervalTrigger):  # type: ignore[misc]
    """An interval that begins anew with each run.

    The library's own goes through every run that was missed, which takes all the memory if the
    clock is set forward by years (https://github.com/agronholm/apscheduler/issues/1066).
    """

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> datetime:  # noqa: ARG002
        return now + timedelta(seconds=self.interval_length)


class TimerScheduler:
    """Runs short functions at intervals, or once after a while."""

    def __init__(self) -> None:
        self._scheduler = BackgroundScheduler(
            timezone=UTC,
            executors={"default": ThreadPoolExecutor(1)},
            job_defaults={"misfire_grace_time": None, "coalesce": True, "max_instances": 1},
        )

    def start(self) -> None:
        """Begin to run jobs."""
        self._scheduler.start()

    def stop(self) -> None:
        """Run no more jobs. Does not wait for those that have begun."""
        # A shutdown while the thread removes a job that it has just begun kills the thread with
        # a traceback. While it is paused it begins none, and `get_jobs` waits for the last one.
        self._scheduler.pause()
        self._scheduler.get_jobs()
        self._scheduler.shutdown(wait=False)

    def run_every(self, interval: timedelta, work: Callable[[], object], name: str) -> None:
        """Run something at an interval. It replaces a job of the same name."""
        self._scheduler.add_job(
            work,
            _NoCatchUpIntervalTrigger(seconds=interval.total_seconds(), timezone=UTC),
            id=name,
            next_run_time=SystemClock().now() + interval,
            replace_existing=True,
        )

    def run_after(self, wait: timedelta, work: Callable[[], object], name: str) -> None:
        """Run something once, after a while. It replaces a job of the same name."""
        self._scheduler.add_job(
            work,
            DateTrigger(SystemClock().now() + max(timedelta(), wait), timezone=UTC),
            id=name,
            replace_existing=True,
        )

    def correct_for_clock_step(self) -> None:
        """Bring jobs nearer that lie further away than their interval: the clock was set back.

        APScheduler waits for a time on the wall clock
        (https://github.com/agronholm/apscheduler/issues/351).
        """
        now = SystemClock().now()
        for job in self._scheduler.get_jobs():
            if isinstance(job.trigger, _NoCatchUpIntervalTrigger):
                latest = now + job.trigger.interval
                if job.next_run_time > latest:
                    job.modify(next_run_time=latest)
