"""The unintended loss of a limit that was set in OpenRouter's console is reported once."""

from copy import replace
from datetime import timedelta
from math import inf

import pytest

from rotator.core.keys.model import KeyLimit, NewKeySpec
from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.lost_limit import LOST_LIMIT_RETENTION
from rotator.core.reasons import TargetState
from rotator.core.target import AccessState, KeySettings
from rotator.daemon.alerts import collect_target_alerts
from rotator.engine.operations.rollback import roll_back_key
from rotator.events import TargetAttention
from tests.support.engine.harness import PATH, POLICY, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, nth

MINUTE = timedelta(minutes=1)
MONTHLY = replace(POLICY, every=timedelta(days=30))


def paste(harness, limit=None):
    name = f"console {harness.account.minted}"
    minted = harness.account.make(NewKeySpec(name, limit=limit, limit_reset="monthly"))
    harness.exempt_keys.add(minted.key.hash)
    harness.vault.put(PATH, {**harness.vault.current(PATH), FIELD: minted.secret.reveal()})
    return minted.key.hash


def set_in_console(harness, limit):
    harness.account.set_limit(harness.served_hash(), KeyLimit(limit, "monthly", include_byok=False))


def harness_with_console_key(limit=5.0, configured=None):
    """Return a harness whose target serves a key from the console."""
    harness = EngineHarness(targets=(target(policy=MONTHLY, key=KeySettings(limit=configured)),))
    paste(harness, limit)
    harness.run()
    harness.clock.advance(MINUTE)
    return harness


def reports(harness):
    """Run twice, each time as a new process, and return all reports of a lost limit."""
    for _ in range(2):
        harness.process.boot()
        harness.run()
    return [e.detail for e in harness.trail.events(TargetAttention.name) if "no limit" in e.detail]


def notifications(harness):
    alert_set = dict(collect_target_alerts({"app": harness.run()}, None))["app"]
    return {alert.name: alert.text for alert in alert_set.alerts}


def test_a_pasted_key_without_a_limit_is_reported_once_and_changes_nothing(caplog):
    caplog.set_level("WARNING")
    harness = harness_with_console_key()
    old, new = harness.served_hash(), paste(harness)
    (detail,) = reports(harness)
    assert all(part in detail for part in ("$5/month", old[:12], new[:12], "`limit`"))
    assert [r.getMessage() for r in caplog.records] == [f"target app: {detail}"]
    assert list(notifications(harness).values()) == [detail]
    assert (harness.account.keys[new].limit, harness.run().status.state) == (None, TargetState.OK)


def test_a_limit_that_was_set_just_before_the_paste_counts():
    harness = harness_with_console_key(limit=None)
    set_in_console(harness, 5.0)
    paste(harness)
    harness.run()
    assert len(reports(harness)) == 1


def test_a_rollback_to_a_key_without_a_limit_is_reported():
    harness = harness_with_console_key(limit=None)
    harness.run(request=OperatorRequest())
    set_in_console(harness, 5.0)
    harness.run(full=True)
    roll_back_key(operation(harness.context, harness.targets[0]), None)
    assert len(reports(harness)) == 1


def test_an_old_key_without_a_limit_that_is_put_back_is_reported():
    harness = harness_with_console_key(limit=None)
    before = harness.vault.current(PATH)
    paste(harness, 5.0)
    harness.run()
    harness.vault.put(PATH, before)
    assert len(reports(harness)) == 1


def test_a_limit_that_was_removed_just_before_an_old_key_is_put_back_is_not_reported():
    harness = harness_with_console_key(limit=None)
    before = harness.vault.current(PATH)
    paste(harness, 5.0)
    harness.run()
    set_in_console(harness, None)
    harness.vault.put(PATH, before)
    harness.run()
    assert reports(harness) == []


@pytest.mark.parametrize("crash", [False, True])
def test_a_new_first_key_after_all_old_ones_were_deleted_is_reported(crash):
    harness = harness_with_console_key()
    active = harness.targets
    harness.targets = (replace(active[0], access=AccessState.ENDED),)
    harness.run_for(2 * POLICY.quarantine + 10 * MINUTE)
    assert harness.account.keys == {}
    harness.has_served.clear()
    harness.targets = active
    if crash:
        harness.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    harness.run_for(20 * MINUTE)
    assert len(reports(harness)) == 1


def test_a_rotation_before_the_report_does_not_lose_it():
    harness = harness_with_console_key()
    paste(harness)
    harness.run(request=OperatorRequest())
    assert len(reports(harness)) == 1


def test_the_replacement_of_a_deleted_key_inherits_a_limit_that_was_set_later():
    harness = harness_with_console_key(limit=None)
    set_in_console(harness, 5.0)
    harness.run(full=True)
    harness.has_served.clear()
    del harness.account.keys[harness.served_hash()]
    harness.run(full=True)
    assert harness.account.keys[harness.served_hash()].limit == 5.0
    assert reports(harness) == []


@pytest.mark.parametrize(
    "then", [paste, lambda harness: harness.run(request=OperatorRequest()), lambda harness: None]
)
def test_a_limit_that_was_removed_in_the_console_is_not_reported(then):
    harness = harness_with_console_key()
    set_in_console(harness, None)
    then(harness)
    assert reports(harness) == []
    assert "lost_limit" not in encode_ledger(harness.ledger())


@pytest.mark.parametrize(("configured", "pasted"), [(inf, None), (20.0, None), (None, 50.0)])
def test_nothing_is_lost_if_the_configuration_or_the_new_key_has_a_limit(configured, pasted):
    harness = harness_with_console_key(configured=configured)
    paste(harness, pasted)
    assert reports(harness) == []
    assert "lost_limit" not in encode_ledger(harness.ledger())


@pytest.mark.parametrize("end", ["console", "configuration", "time"])
def test_the_ledger_forgets_a_reported_loss(end):
    harness = harness_with_console_key()
    paste(harness)
    harness.run()
    if end == "console":
        set_in_console(harness, 5.0)
    elif end == "configuration":
        harness.targets = (replace(harness.targets[0], key=KeySettings(limit=inf)),)
    else:
        harness.clock.advance(LOST_LIMIT_RETENTION + MINUTE)
    assert len(reports(harness)) == 1
    assert notifications(harness) == {}
    assert "lost_limit" not in encode_ledger(harness.ledger())
