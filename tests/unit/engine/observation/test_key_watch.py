"""Polling of the key listing: which changes trigger a reconcile, each exactly once."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import NewKeySpec
from rotator.core.ledger import edits
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import KeyLookupResult
from rotator.core.reasons import Reason
from rotator.engine.observation.key_watch import poll_key_listing
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.operations.rotate import rotate_key
from tests.support.engine.harness import (
    INSTALLATION,
    PATH,
    POLICY,
    EngineHarness,
    operation,
    target,
)
from tests.support.engine.invariants import FIELD
from tests.support.engine.watcher import Watcher
from tests.support.fakes.faults import Kind, ProcessDeath, nth


def test_working_and_unmanaged_keys_trigger_no_reconcile() -> None:
    harness = EngineHarness()
    watcher = Watcher(harness)
    harness.account.make(NewKeySpec("made by hand"))
    harness.account.make(NewKeySpec(str(KeyMarker("test", "ff" * 8, "app", "0" * 16))))
    assert watcher.watch() == ()


def test_a_served_key_that_was_moved_to_another_workspace_stays_served() -> None:
    harness = EngineHarness()
    watcher = Watcher(harness)
    served = harness.served_hash() or ""
    harness.account.change(served, workspace_id="elsewhere")
    assert watcher.watch() == ("app",)
    assert watcher.watch() == ()
    assert not harness.context.fleet.dead_keys.dead_targets()
    harness.run(full=True)
    assert harness.served_hash() == served


def test_a_served_key_that_was_deleted_in_the_console_is_replaced() -> None:
    harness = EngineHarness()
    watcher = Watcher(harness)
    served = harness.served_hash() or ""
    harness.exempt_keys.add(served)
    harness.account.keys.pop(served)
    assert watcher.watch() == ("app",)
    assert harness.account.accepts(harness.served_hash() or "")
    assert watcher.watch() == ()


def test_a_served_key_that_a_late_disable_hit_is_enabled() -> None:
    harness = EngineHarness()
    harness.run()
    old = harness.served_hash() or ""
    harness.exempt_keys.add(old)
    harness.run(request=OperatorRequest())
    assert retire_keys(operation(harness.context, harness.targets[0]), None).keys == (old,)
    assert roll_back_key(operation(harness.context, harness.targets[0]), None).new == old
    watcher = Watcher(harness)
    harness.account.set_disabled(old, disabled=True)
    assert watcher.watch() == ("app",)
    assert harness.account.accepts(old)
    assert watcher.watch() == ()


def test_an_emergency_that_crashed_before_the_disable_is_finished() -> None:
    harness = EngineHarness()
    watcher = Watcher(harness)
    leaked = harness.served_hash() or ""
    harness.exempt_keys.add(leaked)
    operator = harness.start_process("operator")
    operator.faults.choose = nth("openrouter.get", 2, Kind.DIE_BEFORE)  # the pre-disable lookup
    with pytest.raises(ProcessDeath):
        rotate_key(
            operation(operator.context, harness.targets[0]), OperatorRequest(compromised=True)
        )
    assert harness.served_hash() != leaked
    assert harness.account.accepts(leaked)
    assert watcher.watch() == ("app",)
    assert not harness.account.accepts(leaked)


def test_a_key_that_another_process_created_is_known_after_one_reconcile() -> None:
    harness = EngineHarness()
    watcher = Watcher(harness)
    before = harness.served_hash()
    rotate_key(operation(harness.start_process().context, harness.targets[0]), OperatorRequest())
    assert harness.served_hash() != before
    assert watcher.watch() == ("app",)
    served = watcher.snapshots()[0].ledger.served
    assert served is not None
    assert served.hash == harness.served_hash()
    assert watcher.watch() == ()


def test_a_key_of_ours_that_no_ledger_knows_is_retired() -> None:
    harness = EngineHarness()
    watcher = Watcher(harness)
    lost = harness.account.make(
        NewKeySpec(str(KeyMarker("test", INSTALLATION, "app", "0" * 16)))
    ).key
    assert watcher.watch() == ("app",)
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.tracks_key(lost.hash)
    assert watcher.watch() == ()


def test_when_many_keys_become_invalid_none_is_replaced_and_each_is_reconciled_once() -> None:
    others = tuple(target(f"app{number}", path=f"secret/app{number}") for number in range(5))
    harness = EngineHarness((target(), *others))
    watcher = Watcher(harness)
    minted = harness.account.minted
    for key_hash in list(harness.account.keys):
        harness.exempt_keys.add(key_hash)
        del harness.account.keys[key_hash]
    assert len(watcher.watch()) == 6
    reasons = {report.plan.reason for report in watcher.reports.values() if report.plan is not None}
    assert reasons == {Reason.TOO_MANY_DEAD}
    assert harness.account.minted == minted
    harness.clock.advance(timedelta(minutes=1))
    assert watcher.watch() == ()


def test_a_key_that_was_wrongly_recorded_as_deleted_triggers_a_reconcile() -> None:
    """OpenRouter may return 404 for an existing key, which would then keep working unnoticed."""
    harness = EngineHarness()
    harness.run_for(timedelta(hours=12, minutes=5))
    old = next(key_hash for key_hash in harness.account.keys if key_hash != harness.served_hash())
    watcher = Watcher(harness)
    report = watcher.reports["app"]
    assert report.snapshot is not None
    forgotten = edits.RecordKeyDeleted(old).apply(report.snapshot.ledger)
    stored = replace(report.snapshot.observed_ledger, ledger=forgotten)
    snapshot = replace(report.snapshot, observed_ledger=stored, listing=None)
    assert poll_key_listing(harness.context, [snapshot])[1] == ("app",)


def test_a_served_key_that_reappears_after_a_404_triggers_a_reconcile() -> None:
    """Until then the target is blocked, even if it was suspended and the key must be disabled."""
    harness = EngineHarness()
    watcher = Watcher(harness)
    report, served = watcher.reports["app"], harness.served_hash() or ""
    assert report.snapshot is not None
    denied = replace(report.snapshot, listing=None, lookups={served: KeyLookupResult(None)})
    watcher.reports["app"] = replace(report, snapshot=denied)
    assert watcher.watch() == ("app",)
    assert watcher.watch() == ()


def test_a_key_that_was_rolled_back_to_and_then_disabled_triggers_a_reconcile() -> None:
    harness = EngineHarness()
    harness.run_for(timedelta(hours=12, minutes=30))  # the first key is in its grace period
    watcher = Watcher(harness)
    assert watcher.watch() == ()
    new = harness.served_hash() or ""
    other = harness.start_process()
    assert (
        roll_back_key(operation(other.context, harness.targets[0]), None).verdict
        is ResultCode.ROLLED_BACK
    )
    old = harness.served_hash() or ""
    assert old != new
    harness.exempt_keys.add(old)
    harness.account.change(old, disabled=True)
    assert watcher.watch() == ("app",)
    served = watcher.reports["app"].snapshot
    assert served is not None
    assert served.ledger.served is not None
    assert served.ledger.served.hash == old
    assert watcher.watch() == ()


def test_an_outage_that_ends_without_a_change_to_any_key_is_noticed():
    harness = EngineHarness((target(policy=replace(POLICY, grace=timedelta(days=3))),))
    harness.run()
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: "changeme"})
    harness.exempt_keys.add(harness.served_hash())
    watcher = Watcher(harness)
    assert watcher.reports["app"].status.outages
    harness.clock.advance(timedelta(days=1, minutes=1))
    assert watcher.watch() == ("app",)
    assert not watcher.reports["app"].status.outages


def test_an_unchanged_listing_leaves_a_due_rotation_to_the_schedule():
    harness = EngineHarness()
    harness.run()
    harness.clock.on_advance = lambda: None  # The application is idle.
    watcher = Watcher(harness)
    harness.clock.advance(2 * POLICY.every)
    assert watcher.watch() == ()


def test_an_adoption_is_noticed_although_the_listing_is_unchanged():
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=1))
    harness.account.make(NewKeySpec(str(KeyMarker("test", INSTALLATION, "app", "0" * 16))))
    watcher = Watcher(harness)
    assert watcher.watch() == ()
    harness.adopt_all()
    assert watcher.watch() == ("app",)
