"""`run --once` against an OpenRouter that does not update `last_used_at`."""

from __future__ import annotations

import json

import pytest

from tests.support.stand import eventually

POLICY = 'every = "30d"\ngrace = "10ms"\ndrain = { quiet_for = "10ms", deadline = "1d" }'


@pytest.mark.slow
def test_run_once_keeps_an_old_key_until_its_spending_stops(stand):
    account = stand.sandbox.account
    stand.write(["app"], POLICY)
    stand.call("run", "--once")
    old = stand.served("app")
    account.spend(old, 0.01)
    account.deviations.last_used_at_frozen = True
    stand.call("rotate", "app")
    readings = set()

    def spend_and_run():
        account.spend(old, 0.01)
        stand.call("run", "--once")
        assert account.works(old)
        (target,) = json.loads(stand.call("status", "app", "--json").stdout)["targets"]
        readings.add(target["retiring"][0]["until"])
        return len(readings) > 2

    def run():
        stand.call("run", "--once")
        return not account.works(old)

    eventually(spend_and_run, "several readings after the grace period")
    eventually(run, "the old key is disabled")
