"""`rotator status` labels the stages of old keys for people, but not in JSON."""

import re
from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from rotator.cli.commands import status
from tests.support.stand import CALM, Stand


def test_a_due_usage_check_is_shown_as_part_of_the_drain(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    stand.write(policy=CALM)
    stand.call("run", "--once")
    stand.call("rotate", "--all")
    stand.times.shift += timedelta(days=4)
    assert stand.document("status")["targets"][0]["retiring"][0]["stage"] == "look"
    assert "1 drain" in stand.call("status").stdout
    monkeypatch.setattr(status, "is_terminal", lambda: True)
    output = stand.call("status").stdout
    assert "1 drain" in output
    assert "Old keys: drain = still works until the application has switched." in output
    assert "look" not in output


@pytest.mark.usefixtures("fixed_date")
def test_a_drain_lasts_at_least_until_the_time_in_the_log(stand: Stand, monkeypatch) -> None:
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    stand.call("run", "--once")
    stand.call("rotate", "--all")
    stand.times.shift += timedelta(days=1, minutes=1)
    (logged,) = re.findall(r"until at least (\S{16})", stand.call("run", "--once").stderr)
    output = " ".join(stand.call("status", "billing-api").stdout.split())
    assert f"drain, until at least {logged.replace('T', ' ')}" in output
    assert stand.document("status")["targets"][0]["retiring"][0]["until"] < logged
