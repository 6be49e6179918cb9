"""`rollback`: the exit code 0 means that Vault serves the older key whose hash was printed."""

import re
from typing import Any

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.stand import BLOCKING, FIELD, QUICK, Stand, eventually

PUBLISHED = Fault(
    kind=FaultKind.LATENCY, api="vault", method="POST", path="*/apps/*", seconds=60, effect=True
)


def rotated(stand: Stand) -> tuple[str, str]:
    """Rotate a target once, and return the hashes of the old key and the new key."""
    assert stand.call("run", "--once").exit_code == 0
    old = stand.served()
    assert stand.call("rotate", "billing-api").exit_code == 0
    return old, stand.served()


def quarantined(stand: Stand) -> tuple[str, str]:
    """Rotate a target once, disable the old key, and return the old and new hashes."""
    old, new = rotated(stand)
    assert stand.call("retire", "billing-api").exit_code == 0
    assert stand.issued()[old]["disabled"]
    return old, new


def retiring(stand: Stand) -> dict[str, dict[str, Any]]:
    """The retiring keys as `status` shows them."""
    retiring_keys = stand.document("status")["targets"][0]["retiring"]
    return {key["hash"]: key for key in retiring_keys}


def test_rollback_prints_both_hashes_and_serves_the_older_key_again(stand: Stand) -> None:
    old, new = rotated(stand)
    result = stand.run("rollback", "billing-api")
    assert result.returncode == 0, result.stderr
    assert result.stdout == f"billing-api: {new[:12]} -> {old[:12]} (version 3)\n"
    assert stand.served() == old
    newer = retiring(stand)[new]
    assert (newer["stage"], newer["why"]) == ("grace", "put_aside")


def test_in_quarantine_the_older_key_is_enabled_again(stand: Stand) -> None:
    old, new = quarantined(stand)
    outcome = stand.document("rollback", "billing-api")
    assert outcome == {
        "name": "billing-api",
        "result": "rolled_back",
        "old": new,
        "new": old,
        "secret_version": 3,
        "reason": None,
        "detail": None,
    }
    assert stand.served() == old
    assert not stand.issued()[old]["disabled"]
    assert not stand.issued()[new]["disabled"]
    assert stand.call("run", "--once").exit_code == 0
    assert stand.served() == old, "the next pass does not rotate it away"


def test_the_trail_says_who_asked_and_what_was_done(stand: Stand) -> None:
    old, _ = quarantined(stand)
    event_count = len(stand.events())
    assert stand.call("rollback", "billing-api").exit_code == 0
    events = stand.events()[event_count:]
    command_events = [event for event in events if event["event"] == "operator.command"]
    assert [(event["command"], event["key_hash"]) for event in command_events] == [
        ("rollback", old)
    ]
    assert "@" in command_events[0]["by"]
    completed_events = [
        event["event"]
        for event in events
        if event["phase"] == "outcome" and event["reason"] == "rolled_back"
    ]
    assert completed_events == [
        "ledger.change",
        "key.enable",
        "key.verify",
        "secret.publish",
        "ledger.change",
        "ledger.change",  # the grace period of the key that was put aside
    ]
    assert stand.call("audit", "verify", str(stand.audit)).exit_code == 0


def test_other_fields_of_the_secret_stay_as_they_are_now(stand: Stand) -> None:
    old, _ = rotated(stand)
    stand.sandbox.vault.write("apps/billing-api", {FIELD: stand.value(), "url": "x"})
    assert stand.call("rollback", "billing-api").exit_code == 0
    assert stand.served() == old
    assert stand.sandbox.vault.read("apps/billing-api")["data"]["url"] == "x"


def test_a_hold_does_not_block_a_rollback(stand: Stand) -> None:
    old, _ = rotated(stand)
    stand.call("hold", "billing-api", "--why", "incident")
    assert stand.call("rollback", "billing-api").exit_code == 0
    assert stand.served() == old
    assert stand.document("status")["targets"][0]["hold"]["why"] == "incident"


def test_a_hash_prefix_selects_the_older_key(stand: Stand) -> None:
    first, _ = rotated(stand)
    assert stand.call("rotate", "billing-api").exit_code == 0
    assert stand.call("rollback", "billing-api", first[:12]).exit_code == 0
    assert stand.served() == first


def test_rolling_back_to_the_served_key_changes_nothing_and_says_so(stand: Stand) -> None:
    stand.call("run", "--once")
    before = stand.state()
    outcome = stand.document("rollback", "billing-api", stand.served()[:12])
    assert (outcome["result"], outcome["new"]) == ("unchanged", stand.served())
    assert "is already served" in stand.call("rollback", "billing-api", stand.served()).stdout
    assert stand.state() == before


def test_an_unknown_hash_is_a_usage_error(stand: Stand) -> None:
    rotated(stand)
    result = stand.call("rollback", "billing-api", "nothing")
    assert result.exit_code == 2
    assert "no key whose hash begins" in result.output


def test_without_an_older_key_it_says_what_to_do(stand: Stand) -> None:
    stand.call("run", "--once")
    result = stand.call("rollback", "billing-api")
    assert result.exit_code == 1
    assert result.stderr.count("\n") == 1
    assert (
        "no such older key. To create a new key, run `rotator rotate billing-api`." in result.stderr
    )


def test_a_value_that_vault_no_longer_has_is_rejected_before_any_change(stand: Stand) -> None:
    _, new = quarantined(stand)
    stand.sandbox.vault.secrets["apps/billing-api"].pop(1)
    before = stand.state()
    outcome = stand.document("rollback", "billing-api", code=1)
    assert (outcome["result"], outcome["reason"]) == ("failed", "value_gone")
    assert "rotator rotate" in outcome["detail"]
    assert stand.state() == before
    assert stand.served() == new


def test_a_key_that_was_deleted_in_the_console_is_rejected(stand: Stand) -> None:
    old, new = rotated(stand)
    stand.sandbox.account.delete_key(f"Bearer {stand.sandbox.management_key}", old)
    outcome = stand.document("rollback", "billing-api", code=1)
    assert (outcome["result"], outcome["reason"]) == ("failed", "old_key_gone")
    assert stand.served() == new


@pytest.mark.slow
def test_a_key_whose_delete_failed_once_is_rejected(stand: Stand) -> None:
    stand.write(policy=QUICK)
    stand.call("run", "--once")
    old = stand.served()
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", method="DELETE", status=503, count=None)
    )
    stand.call("rotate", "billing-api")

    def claimed() -> bool:
        stand.call("run", "--once")
        return '"delete_claimed": true' in stand.state()

    eventually(claimed, "the delete was tried")
    outcome = stand.document("rollback", "billing-api", old[:12], code=1)
    assert outcome["reason"] == "delete_claimed"


def test_a_foreign_value_is_not_overwritten(stand: Stand) -> None:
    rotated(stand)
    stand.put("somebody else's value")
    outcome = stand.document("rollback", "billing-api", code=3)
    assert (outcome["result"], outcome["reason"]) == ("attention", "foreign_value")
    assert stand.value() == "somebody else's value"


def test_a_key_that_another_target_serves_is_not_served_twice(stand: Stand) -> None:
    stand.write(["billing-api", "search"])
    stand.call("run", "--once")
    value = stand.value()
    stand.call("rotate", "billing-api")
    new = stand.served()
    stand.put(value, "search")
    stand.call("run", "--once")
    outcome = stand.document("rollback", "billing-api", code=3)
    assert (outcome["result"], outcome["reason"]) == ("attention", "served_twice")
    assert stand.served() == new


def test_a_value_pasted_back_just_before_is_not_rolled_forward_again(stand: Stand) -> None:
    stand.call("run", "--once")
    value, old = stand.value(), stand.served()
    stand.call("rotate", "billing-api")
    stand.put(value)
    outcome = stand.document("rollback", "billing-api", code=3)
    assert outcome["result"] == "attention"
    assert "has changed since the command began" in outcome["detail"]
    assert stand.served() == old


def test_a_rejected_management_key_needs_attention(stand: Stand) -> None:
    _, new = rotated(stand)
    result = stand.call("rollback", "billing-api", STAND_MANAGEMENT_KEY="sk-or-mgmt-wrong")
    assert result.exit_code == 3, result.output
    assert stand.served() == new


@pytest.mark.parametrize("fault", [FaultKind.HTML, FaultKind.ERROR])
def test_rollback_fails_at_the_timeout_if_vault_stays_unavailable(
    stand: Stand, fault: FaultKind
) -> None:
    _, new = rotated(stand)
    stand.sandbox.faults.add(Fault(kind=fault, api="vault", status=502, count=None))
    result = stand.call("rollback", "billing-api", "--timeout", "1s")
    assert result.exit_code == 1
    stand.sandbox.faults.clear()
    assert stand.served() == new


@pytest.mark.slow
@pytest.mark.usefixtures("instant_sleep")
def test_rollback_waits_for_the_claim_of_a_crashed_process_to_expire(stand: Stand) -> None:
    """The other process is killed right after it publishes a rollback, which is then promoted."""
    stand.write(policy=BLOCKING)
    old, new = rotated(stand)
    fault = stand.sandbox.faults.add(PUBLISHED)
    dying = stand.start("rollback", "billing-api")
    eventually(lambda: stand.sandbox.faults.hits(fault), "the publish has arrived")
    dying.kill()
    dying.communicate()
    stand.sandbox.faults.clear()
    result = stand.call("rollback", "billing-api", old, "--timeout", "10m")
    assert result.exit_code == 0, result.stderr
    assert "waiting: A change to the target is in progress." in result.stderr
    assert re.search(rf"{old[:12]}", result.stdout)
    assert stand.served() == old
    assert new in retiring(stand)
