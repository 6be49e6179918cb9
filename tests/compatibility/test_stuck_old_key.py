"""0.17.0 retries only the oldest key, but shares the failure's record and the sent alerts."""

from __future__ import annotations

from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.clock import FIXED_DATE
from tests.support.notifications import configure_lists
from tests.support.releases.stages import Program

NAME = "billing-api"
POLICY = 'every = "90d"\ngrace = "4h"\nquarantine = "4h"'


@pytest.mark.usefixtures("advance_clock", "instant_sleep")
def test_the_alert_repeats_only_after_a_disable_or_a_delete(stand, receiver, released):
    stand.times.shift = FIXED_DATE - stand.times()
    stand.write(policy=POLICY, more=f"[notify]\n{configure_lists(stand.folder, to=receiver)}")
    old = Program(stand, released("0.17.0"))

    def run_both(hours):
        """The second run falls into the backoff, where it would resolve an alert that it lacks."""
        stand.times.advance(timedelta(hours=hours))
        stand.call("run", "--once")
        result = old.run_shifted("run", "--once")
        assert result.returncode == 1, result.stdout + result.stderr

    def list_alerts():
        return [message["title"] for message in receiver.messages if message["type"] != "info"]

    stand.call("run", "--once")
    stuck = stand.served()
    stand.call("rotate", NAME)
    other = stand.served()
    fault = Fault(kind=FaultKind.ERROR, method="DELETE", path=f"*/{stuck}", count=None, status=400)
    stand.sandbox.faults.add(fault)
    stand.times.advance(timedelta(hours=6))
    stand.call("run", "--once")
    stand.call("rotate", NAME)
    stand.times.advance(timedelta(hours=2))

    for _ in range(7):
        run_both(hours=2.5)
    assert stand.issued()[other]["deleted"]
    alerts = list_alerts()
    assert 1 <= len(alerts) <= 3
    assert all("a change keeps failing" in title for title in alerts)

    # 0.17.0 makes a retry too.
    stand.times.advance(timedelta(hours=2))
    old.run_shifted("run", "--once")
    alerts = list_alerts()
    run_both(hours=2)
    stand.call("run", "--once")
    assert list_alerts() == alerts
    assert len(alerts) <= 3
