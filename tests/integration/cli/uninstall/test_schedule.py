"""`rotator uninstall` removes the schedule of its own configuration."""

import os

from rotator.adapters.scheduler.cron import CronScheduler
from rotator.adapters.scheduler.model import SchedulerError
from rotator.services.schedule.lookup import find_schedules


def test_one_question_names_the_schedule_and_the_state(embedded, machine, monkeypatch) -> None:
    embedded.call("run", "--once")
    embedded.call("service", "install", "--yes")
    other = embedded.path.with_name("other.toml")
    other.write_text(embedded.path.read_text())
    embedded.call("--config", str(other), "service", "install", "--yes")
    monkeypatch.setattr(os, "isatty", lambda _: True)

    assert "- the schedule: a line in" in embedded.call("uninstall", "--dry-run").stdout
    assert embedded.call("uninstall", stdin="n\n").exit_code == 1
    assert find_schedules(embedded.path)

    result = embedded.call("uninstall", stdin="y\n")
    assert result.exit_code == 0, result.output
    assert "Permanently delete the schedule and rotator's state?" in result.output
    assert "customer" not in result.output
    assert (len(find_schedules(embedded.path)), len(find_schedules(other))) == (0, 1)


def test_a_schedule_is_removed_even_if_there_is_no_state(embedded, machine) -> None:
    embedded.call("service", "install", "--yes")
    assert find_schedules(embedded.path)
    assert "has no data" in embedded.call("uninstall", "--yes").stdout
    assert not find_schedules(embedded.path)


def test_without_state_an_unconfirmed_uninstall_keeps_the_schedule(embedded, machine) -> None:
    embedded.call("service", "install", "--yes")
    result = embedded.call("uninstall")
    assert (result.exit_code, "nothing was removed" in result.stderr) == (1, True)
    assert find_schedules(embedded.path)


def test_the_state_stays_if_the_schedule_cannot_be_removed(embedded, machine, monkeypatch) -> None:
    def fail(*_):
        raise SchedulerError("crontab failed")

    embedded.call("run", "--once")
    embedded.call("service", "install", "--yes")
    monkeypatch.setattr(CronScheduler, "remove", fail)
    result = embedded.call("uninstall", "--yes")
    assert (result.exit_code, "crontab failed" in result.stderr) == (1, True)
    assert "- rotator's state" in embedded.call("uninstall", "--dry-run").stdout
