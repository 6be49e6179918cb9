"""A daemon whose own timers fire on the stand's clock, which only `wait` and sleeps advance."""

import html
import re
import threading
from contextlib import ExitStack
from datetime import timedelta

from rotator.adapters.clock import SystemClock
from rotator.daemon import loop, secret_watch
from rotator.daemon.jobs import Job
from rotator.daemon.startup import Startup
from tests.support.daemon.harness import running, web_views
from tests.support.stand import Stand, eventually


class TimedDaemon:
    """Also stands in for the daemon's `TimerScheduler`. Close it to stop the daemon."""

    def __init__(self, stand: Stand, monkeypatch) -> None:
        self.stand = stand
        self._timers = {}
        self._running = ExitStack()
        self._resume_startup = None
        times = stand.times
        monotonic, retry_step = SystemClock.monotonic, Startup._retry_step

        def retry_on_timers(startup, *arguments):
            stop, thread = startup._state.stop, threading.current_thread()

            def wait(seconds=None):
                if threading.current_thread() is thread:
                    return self._pause_startup(stop, seconds)
                return threading.Event.wait(stop, seconds)

            stop.wait = wait
            return retry_step(startup, *arguments)

        def sleep(_, seconds):
            times.advance(timedelta(seconds=max(seconds, 0.0)))

        monkeypatch.setattr(SystemClock, "now", lambda _: times())
        monkeypatch.setattr(SystemClock, "monotonic", lambda c: monotonic(c) + self._skipped())
        monkeypatch.setattr(SystemClock, "sleep", sleep)
        monkeypatch.setattr(Startup, "_retry_step", retry_on_timers)
        monkeypatch.setattr(loop, "TimerScheduler", lambda: self)
        monkeypatch.setattr(secret_watch, "MAX_VAULT_REQUESTS_PER_SECOND", 1e6)

    def _skipped(self) -> float:
        return self.stand.times.shift.total_seconds()

    def _pause_startup(self, stop, seconds) -> None:
        resumed = threading.Event()
        self.run_after(timedelta(seconds=seconds), resumed.set, "startup retry")
        self._resume_startup = resumed
        while not (resumed.wait(0.01) or stop.is_set()):
            continue
        self._resume_startup = None

    def run_every(self, interval, work, name) -> None:
        due = self.stand.times() + interval
        self._timers[name] = (min(due, self._timers.get(name, (due,))[0]), interval, work)

    def run_after(self, delay, work, name) -> None:
        self._timers[name] = (self.stand.times() + delay, None, work)

    def start(self) -> None: ...

    def stop(self) -> None:
        self._timers.clear()

    def close(self) -> None:
        self._running.close()

    def restart(self) -> None:
        self.close()
        # The stand's heartbeat is short for tests in real time.
        text = self.stand.path.read_text()
        self.stand.path.write_text(text.replace('heartbeat = "100ms"', 'heartbeat = "15s"'))
        self.daemon = self._running.enter_context(running(self.stand))
        self.settle()

    def wait(self, seconds: float) -> None:
        """Advance the clock, and let each timer that becomes due finish its work."""
        times = self.stand.times
        end = times() + timedelta(seconds=seconds)
        while True:
            name, (due, interval, work) = min(self._timers.copy().items(), key=lambda x: x[1][0])
            times.advance(max(min(due, end) - times(), timedelta()))
            if due > end:
                return
            del self._timers[name]
            if interval is not None:
                self.run_every(interval, work, name)
            work()
            self.settle()

    def settle(self) -> None:
        """Wait until no job runs, and no target is queued."""
        workers = self.daemon._reconciler._workers

        def is_idle():
            is_paused = (resumed := self._resume_startup) is not None and not resumed.is_set()
            jobs = [self.daemon._jobs[job] for job in Job if not (is_paused and job is Job.STARTUP)]
            for job in jobs:
                job.join(0.05)
            with workers._condition:
                is_queued = workers._queue or workers._waiting_by_busy_target
                return not (is_queued or any(job._thread for job in jobs))

        eventually(lambda: is_idle() and is_idle(), "the daemon is idle")

    def read_page(self, **query: str) -> str:
        return html.unescape(web_views(self.daemon)[0].render(query).decode())

    def read_verdict(self) -> tuple[str, str, int]:
        """Return the class of the page's verdict, its headline, and how many targets are `ok`."""
        page = self.read_page()
        tone, verdict = re.search(r'(?s)class="verdict (\w+)">(.*?)</section>', page).groups()
        counts = re.findall(r"(\d+)\s+ok\b", re.sub("<[^>]+>", " ", verdict))
        return tone, re.search("<h1>(.*?)</h1>", verdict)[1], sum(map(int, counts))

    def read_metrics(self) -> str:
        return web_views(self.daemon)[1].render().decode()
