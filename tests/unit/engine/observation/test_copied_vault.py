"""Two rotators with the same state and management key, after Vault was copied or restored."""

import copy
import itertools
from datetime import timedelta

import pytest

from rotator.core.keys.model import IssuedKey
from rotator.core.reasons import Reason
from rotator.events import TargetAttention
from tests.support.engine.harness import PATH, EngineHarness
from tests.support.fakes.faults import Kind, nth

HOUR = timedelta(hours=1)


def without_hooks(harness: EngineHarness) -> EngineHarness:
    """Disable the invariant checks of the account, which know only one of the two Vaults."""
    harness.account.on_make = lambda _: None
    harness.account.on_disable = harness.account.on_delete = lambda _: None
    return harness


def copy_installation(harness: EngineHarness) -> EngineHarness:
    """Return a second installation on the same account, with a copy of the first one's Vault."""
    other = EngineHarness()
    other.account, other.clock = harness.account, harness.clock
    other.checker.account = harness.account
    other.vault.paths, other.vault.now = copy.deepcopy(harness.vault.paths), harness.clock.now
    other._ids = itertools.count(2**40)
    other.process.boot()
    without_hooks(harness)
    return other


def running_harness() -> EngineHarness:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(3 * HOUR)
    return harness


def rotate_on_schedule(harness: EngineHarness) -> str:
    """Rotate once by schedule, and return the new key."""
    before = harness.served_hash()
    harness.clock.advance(9 * HOUR + timedelta(minutes=1))
    harness.run()
    served = harness.served_hash()
    assert served is not None
    assert served != before
    return served


def reported_untracked_keys(harness: EngineHarness) -> list[str | None]:
    """Return the keys that were reported as untracked."""
    events = harness.trail.events(TargetAttention.name)
    return [event.key_hash for event in events if event.reason == Reason.UNEXPLAINED_KEY]


def test_a_copy_of_vault_leaves_the_key_alone_that_the_original_serves() -> None:
    production = running_harness()
    staging = copy_installation(production)
    served = rotate_on_schedule(production)
    production.account.use(served)  # once a day
    for _ in range(11):
        production.clock.advance(HOUR)
        staging.run(full=True)
    assert production.account.accepts(served)
    assert reported_untracked_keys(staging) == [served]


def test_neither_the_copy_nor_the_original_removes_old_keys_while_both_create_keys() -> None:
    production = running_harness()
    staging, old = copy_installation(production), production.served_hash() or ""
    ours = rotate_on_schedule(production)
    staging.run()
    theirs = staging.served_hash() or ""
    assert theirs not in (ours, old)
    for _ in range(11):
        production.clock.advance(HOUR)
        for harness in (production, staging):
            harness.run(full=True)
            harness.run()
    assert all(production.account.accepts(key_hash) for key_hash in (old, ours, theirs))
    assert (reported_untracked_keys(production), reported_untracked_keys(staging)) == (
        [theirs],
        [ours],
    )


def test_old_keys_are_removed_again_once_an_operator_disables_the_untracked_key() -> None:
    production = running_harness()
    staging, old = copy_installation(production), production.served_hash() or ""
    rotate_on_schedule(production)
    staging.run()
    theirs = staging.served_hash() or ""
    production.run(full=True)
    production.run_for(12 * HOUR)
    assert production.account.accepts(old)
    production.account.change(theirs, disabled=True)
    production.run_for(9 * HOUR)
    assert old in production.account.deleted
    assert theirs in production.account.keys, "nobody but a person touches it"


def test_after_a_restore_an_operator_can_adopt_the_keys_that_the_backup_does_not_track() -> None:
    harness = running_harness()
    backup = copy.deepcopy(harness.vault.paths)
    newer = rotate_on_schedule(harness)
    harness.vault.paths = backup
    harness.process.boot()
    harness.run()
    assert reported_untracked_keys(harness) == [newer]
    harness.adopt_all()
    harness.run_for(10 * HOUR)
    assert newer in harness.account.deleted
    harness.check_steady_state()


def test_a_key_that_another_process_creates_during_a_listing_is_not_untracked() -> None:
    harness = running_harness()
    harness.clock.advance(9 * HOUR + timedelta(minutes=1))
    rival, list_keys = harness.start_process(), harness.context.issuer.list_keys

    def meanwhile(workspace: str | None) -> tuple[IssuedKey, ...]:
        rival.run()
        return list_keys(workspace)

    harness.context.issuer.list_keys = meanwhile  # type: ignore[method-assign]
    harness.run(full=True)
    assert reported_untracked_keys(harness) == []


@pytest.mark.slow
def test_a_key_from_a_delayed_abandoned_create_is_an_orphan_and_not_untracked() -> None:
    harness = running_harness()
    harness.clock.advance(9 * HOUR + timedelta(minutes=1))
    harness.faults.choose = nth("openrouter.create", 1, Kind.VERY_LATE)
    harness.run()
    assert harness.faults.hit
    value = harness.vault.current(PATH) or {}
    harness.vault.put(PATH, value)  # rewritten out of band, so the new key may have been served
    harness.run_for(10 * HOUR)
    assert reported_untracked_keys(harness) == []
    ledger = harness.ledger()
    assert ledger is not None
    assert [entry.why for entry in ledger.retiring] == [Reason.ORPHANED]
