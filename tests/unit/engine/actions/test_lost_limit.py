"""The unintended loss of a limit that was set in OpenRouter's console is reported once."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from math import inf

import pytest

from rotator.core.keys.model import KeyLimit, NewKeySpec
from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.lost_limit import LOST_LIMIT_RETENTION
from rotator.core.reasons import TargetState
from rotator.core.target import AccessState, KeySettings
from rotator.daemon.notifications import collect_target_alerts
from rotator.engine.operations.rollback import roll_back_key
from rotator.events import TargetAttention
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.invariants import FIELD

MINUTE = timedelta(minutes=1)
MONTHLY = replace(POLICY, every=timedelta(days=30))


def paste(lab, limit=None):
    name = f"console {lab.account.minted}"
    minted = lab.account.make(NewKeySpec(name, limit=limit, limit_reset="monthly"))
    lab.excused.add(minted.key.hash)
    lab.vault.put(PATH, {**lab.vault.current(PATH), FIELD: minted.secret.reveal()})
    return minted.key.hash


def set_in_console(lab, limit):
    lab.account.set_limit(lab.served_hash(), KeyLimit(limit, "monthly", include_byok=False))


def started(limit=5.0, configured=None):
    """Return a lab whose target serves a key from the console."""
    lab = Lab(targets=(target(policy=MONTHLY, key=KeySettings(limit=configured)),))
    paste(lab, limit)
    lab.run()
    lab.clock.advance(MINUTE)
    return lab


def reports(lab):
    """Run twice, each time as a new process, and return all reports of a lost limit."""
    for _ in range(2):
        lab.process.boot()
        lab.run()
    return [e.detail for e in lab.trail.events(TargetAttention.name) if "no limit" in e.detail]


def notifications(lab):
    return dict(collect_target_alerts({"app": lab.run()}, None, {}))["app"].alerts


def test_a_pasted_key_without_a_limit_is_reported_once_and_changes_nothing(caplog):
    lab = started()
    old, new = lab.served_hash(), paste(lab)
    (detail,) = reports(lab)
    assert all(part in detail for part in ("$5/month", old[:12], new[:12], "`limit`"))
    assert [r.getMessage() for r in caplog.records] == [f"target app: {detail}"]
    assert list(notifications(lab).values()) == [detail]
    assert (lab.account.keys[new].limit, lab.run().status.state) == (None, TargetState.OK)


def test_a_limit_that_was_set_just_before_the_paste_counts():
    lab = started(limit=None)
    set_in_console(lab, 5.0)
    paste(lab)
    lab.run()
    assert len(reports(lab)) == 1


def test_a_rollback_to_a_key_without_a_limit_is_reported():
    lab = started(limit=None)
    lab.run(demand=OperatorRequest())
    set_in_console(lab, 5.0)
    lab.run(full=True)
    roll_back_key(operation(lab.context, lab.targets[0]), None)
    assert len(reports(lab)) == 1


def test_an_old_key_without_a_limit_that_is_put_back_is_reported():
    lab = started(limit=None)
    before = lab.vault.current(PATH)
    paste(lab, 5.0)
    lab.run()
    lab.vault.put(PATH, before)
    assert len(reports(lab)) == 1


def test_a_limit_that_was_removed_just_before_an_old_key_is_put_back_is_not_reported():
    lab = started(limit=None)
    before = lab.vault.current(PATH)
    paste(lab, 5.0)
    lab.run()
    set_in_console(lab, None)
    lab.vault.put(PATH, before)
    lab.run()
    assert reports(lab) == []


@pytest.mark.parametrize("crash", [False, True])
def test_a_new_first_key_after_all_old_ones_were_deleted_is_reported(crash):
    lab = started()
    active = lab.targets
    lab.targets = (replace(active[0], access=AccessState.ENDED),)
    lab.live(2 * POLICY.quarantine + 10 * MINUTE)
    assert lab.account.keys == {}
    lab.began.clear()
    lab.targets = active
    if crash:
        lab.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    lab.live(20 * MINUTE)
    assert len(reports(lab)) == 1


def test_a_rotation_before_the_report_does_not_lose_it():
    lab = started()
    paste(lab)
    lab.run(demand=OperatorRequest())
    assert len(reports(lab)) == 1


def test_the_replacement_of_a_deleted_key_inherits_a_limit_that_was_set_later():
    lab = started(limit=None)
    set_in_console(lab, 5.0)
    lab.run(full=True)
    lab.began.clear()
    del lab.account.keys[lab.served_hash()]
    lab.run(full=True)
    assert lab.account.keys[lab.served_hash()].limit == 5.0
    assert reports(lab) == []


@pytest.mark.parametrize(
    "then", [paste, lambda lab: lab.run(demand=OperatorRequest()), lambda lab: None]
)
def test_a_limit_that_was_removed_in_the_console_is_not_reported(then):
    lab = started()
    set_in_console(lab, None)
    then(lab)
    assert reports(lab) == []
    assert "lost_limit" not in encode_ledger(lab.ledger())


@pytest.mark.parametrize(("configured", "pasted"), [(inf, None), (20.0, None), (None, 50.0)])
def test_nothing_is_lost_if_the_configuration_or_the_new_key_has_a_limit(configured, pasted):
    lab = started(configured=configured)
    paste(lab, pasted)
    assert reports(lab) == []
    assert "lost_limit" not in encode_ledger(lab.ledger())


@pytest.mark.parametrize("end", ["console", "configuration", "time"])
def test_the_ledger_forgets_a_reported_loss(end):
    lab = started()
    paste(lab)
    lab.run()
    if end == "console":
        set_in_console(lab, 5.0)
    elif end == "configuration":
        lab.targets = (replace(lab.targets[0], key=KeySettings(limit=inf)),)
    else:
        lab.clock.advance(LOST_LIMIT_RETENTION + MINUTE)
    assert len(reports(lab)) == 1
    assert notifications(lab) == {}
    assert "lost_limit" not in encode_ledger(lab.ledger())
