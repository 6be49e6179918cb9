"""A script may edit the configuration every second, so a reload resets and repeats little."""

from contextlib import closing
from datetime import timedelta

import pytest

from rotator.daemon import account_watch
from rotator.daemon.controller.timers import TimerScheduler
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.daemon.timed_daemon import TimedDaemon

HOUR = timedelta(hours=1)


def list_timers(scheduler):
    return {job.id: job.next_run_time for job in scheduler._scheduler.get_jobs()}


def test_a_reload_postpones_no_timer(stand):
    settings = 'resync = "1h"\nwatch = "10m"'
    stand.write(["a"], daemon=settings)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        before = list_timers(daemon._scheduler)
        stand.write(["a", "b"], daemon=settings)
        daemon.reload()
        after = list_timers(daemon._scheduler)
    assert (after["watch"], after["resync"]) == (before["watch"], before["resync"])


def test_a_shorter_interval_applies_now_and_a_longer_one_after_the_next_run():
    scheduler = TimerScheduler()
    scheduler.start()
    try:
        times = []
        for hours in (2, 1, 3):
            scheduler.run_every(hours * HOUR, print, "timer")
            times.append(list_timers(scheduler)["timer"])
        assert times[0] - HOUR / 2 > times[1] == times[2]
        assert scheduler._scheduler.get_job("timer").trigger.interval == 3 * HOUR
    finally:
        scheduler.stop()


def test_a_reload_logs_only_new_warnings(stand, caplog):
    hook = '[[hook]]\non = "published"\ncall = ["true"]\ntargets = ["{}"]\n'
    stand.write(["a"], more=hook.format("first"))
    with running(stand) as daemon:
        stand.write(["a"], more=hook.format("first") + hook.format("second"))
        daemon.reload()
    assert "second" in caplog.text
    assert "first" not in "".join(line for line in caplog.messages if "hook" in line)


@pytest.mark.parametrize(("keys_per_request", "resyncs"), [(100, 5), (1, 2)])
def test_reloads_share_a_resync_only_in_a_large_account(
    stand, monkeypatch, keys_per_request, resyncs
):
    def count_resyncs():
        return sum(event["event"] == "resync" for event in stand.events())

    monkeypatch.setattr(account_watch, "_KEYS_PER_REQUEST", keys_per_request)
    for number in range(10):
        stand.make_key(f"laptop {number}")
    names = ["a"]
    stand.write(names)
    with closing(TimedDaemon(stand, monkeypatch)) as timed:
        timed.restart()
        text = stand.path.read_text()
        before = count_resyncs()
        for number in range(5):
            text += f'[[target]]\nname = "s{number}"\nsecret = "secret/apps/s{number}"\n'
            stand.path.write_text(text)
            timed.daemon.reload()
            timed.settle()
            timed.wait(1)
            assert stand.served(f"s{number}") in stand.issued(), "a new target does not wait"
        timed.wait(50)
        assert count_resyncs() - before == resyncs
