"""The previous release shares a stuck key's failure record, and the sent alerts."""

from datetime import timedelta

import pytest

from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from rotator.sandbox.faults import Fault, FaultKind
from tests.compatibility.history import PREVIOUS
from tests.support.clock import FIXED_DATE
from tests.support.notifications import configure_lists
from tests.support.releases.stages import Program

NAME = "billing-api"
POLICY = 'every = "90d"\ngrace = "4h"\nquarantine = "4h"'


@pytest.mark.usefixtures("advance_clock", "instant_sleep")
def test_alternating_runs_report_a_stuck_key_once(stand, receiver, released):
    stand.times.shift = FIXED_DATE - stand.times()
    stand.write(policy=POLICY, more=f"[notify]\n{configure_lists(stand.folder, to=receiver)}")
    old = Program(stand, released(PREVIOUS))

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
    assert len(alerts) == 1
    assert all("a change keeps failing" in title for title in alerts)

    # The previous release makes a retry too.
    stand.times.advance(timedelta(hours=2))
    old.run_shifted("run", "--once")
    run_both(hours=2)
    stand.call("run", "--once")
    assert list_alerts() == alerts


@pytest.mark.usefixtures("advance_clock", "instant_sleep")
def test_the_previous_release_reads_a_liveness_record_with_failures(stand, released):
    stand.write(policy=POLICY)
    fault = Fault(kind=FaultKind.ERROR, api="openrouter", method="POST", count=None, status=400)
    stand.sandbox.faults.add(fault)
    stand.call("run", "--once")
    assert stand.sandbox.vault.read(f"rotator/{LIVENESS_DOCUMENT}")["data"]["failures"]
    stand.sandbox.faults.clear()
    stand.times.advance(timedelta(hours=1))
    old = Program(stand, released(PREVIOUS))
    assert "never run" not in old.run_shifted("status").stdout
    assert old.run_shifted("run", "--once").returncode == 0
