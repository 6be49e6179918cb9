"""OpenRouter may accept a disabled key for a while, and no command claims otherwise."""

import json
from datetime import timedelta

import pytest

from rotator.core.keys.model import ASSUMED_PROPAGATION_SECONDS
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.leak_response.propagation import MAX_WAIT_SECONDS
from tests.support.scenarios.customers import GROUP, patch

pytestmark = pytest.mark.slow

NAMES = ("billing-api", "search", "chat")
LOST_DISABLE = {
    "kind": FaultKind.TRUNCATE,
    "api": "openrouter",
    "method": "PATCH",
    "path": "*/keys/*",
}


@pytest.fixture
def leaked(stand, instant_sleep, monkeypatch):
    stand.write(NAMES)
    stand.call("run", "--once")
    stand.sandbox.account.propagation_seconds = 30

    def run(texts, *options):
        monkeypatch.setattr(
            "rotator.cli.commands.leaked.command.read_input", "\n".join(texts).encode
        )
        return stand.call("leaked", "--yes", *options)

    return run


def audited(stand):
    events = (event for event in stand.events() if event["event"] == "key.propagation")
    return {event["key_hash"]: event["propagation_seconds"] for event in events}


@pytest.mark.parametrize("given", ["value", "served"], ids=["keys", "hashes"])
def test_leaked_stops_all_keys_and_then_waits_once(stand, leaked, given):
    hashes = [stand.served(name) for name in NAMES]
    result = leaked([getattr(stand, given)(name) for name in NAMES])
    assert result.exit_code == 0, result.output
    assert not any(map(stand.sandbox.account.works, hashes))
    assert timedelta(seconds=20) < stand.times.shift < timedelta(seconds=35)
    before_the_wait, _, after = result.output.partition("waiting ")
    assert (
        before_the_wait.count("may accept it for up to") == after.count("OpenRouter rejects") == 3
    )
    assert "OpenRouter rejects" not in before_the_wait
    assert audited(stand) == dict.fromkeys(hashes, 30)
    assert stand.call("audit", "verify", str(stand.audit)).exit_code == 0
    assert stand.call("history", "billing-api").exit_code == 0


def test_leaked_reports_a_propagation_that_is_too_long_to_wait_for(stand, leaked):
    stand.sandbox.account.propagation_seconds = 2 * MAX_WAIT_SECONDS
    key = stand.served()
    result = leaked([stand.value()], "--json")
    report = json.loads(result.stdout)
    assert (result.exit_code, report["verdict"], report["refused"]) == (3, "propagating", False)
    assert report["propagation_seconds"] > MAX_WAIT_SECONDS
    assert stand.times.shift < timedelta(seconds=10)
    assert stand.issued()[key]["disabled"]
    assert stand.sandbox.account.works(key)


def test_leaked_assumes_a_delay_if_the_response_to_the_disable_is_lost(stand, leaked):
    key = stand.served()
    stand.sandbox.faults.add(Fault(**LOST_DISABLE))
    result = leaked([key])
    assert result.exit_code == 0, result.output
    assert not stand.sandbox.account.works(key)
    assert stand.times.shift > timedelta(seconds=ASSUMED_PROPAGATION_SECONDS - 10)


def test_leaked_fails_if_the_key_outlives_the_announced_delay(stand, leaked):
    stand.sandbox.account.deviations.unreported_propagation_seconds = 600
    result = leaked([stand.value()])
    assert (result.exit_code, "OpenRouter still accepts the key" in result.stderr) == (1, True)


def test_rotate_compromised_succeeds_without_waiting_and_prints_the_remaining_time(stand, leaked):
    key = stand.served()
    result = stand.call("rotate", "billing-api", "--compromised", "--json")
    (target,) = json.loads(result.stdout)["targets"]
    assert (result.exit_code, 0 < target["propagation_seconds"] <= 30) == (0, True)
    assert "may accept it for up to" in " ".join(result.stderr.split())
    assert stand.sandbox.account.works(key)
    assert audited(stand) == {key: 30}


def test_other_commands_that_disable_a_key_print_the_delay_too(stand):
    stand.write(more=GROUP)
    patch(stand, acme={})
    for command in (("run", "--once"), ("rotate", "billing-api")):
        stand.call(*command)
    stand.make_key("stray")
    (stray,) = (key for key, fields in stand.issued().items() if fields["name"] == "stray")
    stand.sandbox.account.propagation_seconds = 30
    for command in (
        ("retire", "billing-api"),
        ("customer", "suspend", "acme"),
        ("keys", "disable", stray, "--yes"),
    ):
        result = stand.call(*command)
        assert (result.exit_code, "may accept it for up to" in " ".join(result.stderr.split())) == (
            0,
            True,
        ), command
    assert len(audited(stand)) == 3


def test_leaked_does_not_call_the_hash_of_a_key_rejected_that_was_just_disabled(stand, leaked):
    key = stand.served()
    stand.call("rotate", "billing-api", "--compromised")
    result = leaked([key])
    assert (result.exit_code, "already rejects the key" in result.output) == (0, False)
    assert not stand.sandbox.account.works(key)
    assert "already rejects the key" in leaked([key]).output


def test_rotate_compromised_assumes_a_delay_if_the_response_to_the_disable_is_lost(stand, leaked):
    stand.sandbox.faults.add(Fault(**LOST_DISABLE))
    (target,) = stand.document("rotate", "billing-api", "--compromised")["targets"]
    assert target["propagation_seconds"] > ASSUMED_PROPAGATION_SECONDS - 10
