"""The previous release accepts the audit events that announce a grace period."""

import json

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.application import NAME


def test_the_previous_release_verifies_and_reads_a_trail_with_a_grace_period(stand, released):
    assert stand.call("run", "--once").exit_code == 0
    old = stand.served()
    assert stand.call("rotate", NAME).exit_code == 0
    events = map(json.loads, stand.audit.read_text().splitlines())
    grace = [event for event in events if (event.get("op") or "").endswith("/grace")]
    assert [(event["event"], event["key_hash"]) for event in grace] == [("ledger.change", old)] * 2

    Program(stand, released(PREVIOUS)).do("audit verify", "history")
