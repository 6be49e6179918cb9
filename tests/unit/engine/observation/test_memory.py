"""A long-running process keeps one copy of each target's state, and that copy is never stale."""

import gc
import weakref
from copy import replace

from rotator.core.model.request import OperatorRequest
from rotator.engine.observation.observe import observe
from rotator.engine.storage.usage_reports import read_stored_usage
from tests.support.engine.harness import EngineHarness
from tests.support.engine.watcher import Watcher


def observe_ledger(harness):
    return observe(harness.context, harness.targets[0]).snapshot.ledger


def test_a_cached_plan_belongs_to_one_snapshot_and_does_not_keep_it_alive():
    harness = EngineHarness()
    harness.run()
    watcher = Watcher(harness)
    harness.account.use(harness.served_hash(), 1.0)
    assert watcher.watch() == ()
    (snapshot,) = watcher.snapshots()
    assert harness.context.fleet.plans.get(snapshot) is not None
    assert harness.context.fleet.plans.get(replace(snapshot)) is None
    harness.context.fleet.configure(harness.targets)
    assert harness.context.fleet.plans.get(snapshot) is not None

    references = [weakref.ref(snapshot), weakref.ref(snapshot.ledger)]
    del watcher, snapshot
    harness.process.reports.clear()
    gc.collect()
    assert [reference() for reference in references] == [None, None]


def test_readings_of_a_ledger_share_one_object_until_it_changes():
    harness = EngineHarness()
    harness.run()
    first = observe_ledger(harness)
    assert observe_ledger(harness) is first

    written = harness.run(request=OperatorRequest()).snapshot.ledger
    assert written == harness.ledger() != first
    assert observe_ledger(harness) is written


def test_the_stored_usage_is_not_also_kept_as_a_document():
    harness = EngineHarness()
    harness.run()
    harness.account.use(harness.served_hash(), 1.0)
    harness.run(full=True)
    record, usage = read_stored_usage(harness.context.ledgers)
    assert usage.keys
    assert "keys" not in record.document
