"""Secrets and state are rewritten before Vault's `delete_version_after` deletes them."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.keys.installation import INSTALLATION_DOCUMENT, Installation
from rotator.engine.installation import read_installation
from rotator.engine.storage.catalog import refresh_stored_documents
from tests.support.engine.harness import INSTALLATION, PATH, POLICY, EngineHarness, target
from tests.support.fakes.vault import FakeLedgers


@pytest.mark.slow
def test_the_served_key_and_its_ledger_outlive_every_version() -> None:
    harness = EngineHarness()
    harness.vault.delete_version_after[""] = timedelta(minutes=5)
    harness.run()
    served, ledger = harness.served_hash(), harness.ledger()
    assert ledger is not None
    harness.run_for(timedelta(hours=6))
    assert harness.served_hash() == served
    later = harness.ledger()
    assert later is not None
    assert (later.first_seen, later.served and later.served.hash) == (ledger.first_seen, served)
    assert len(harness.account.keys) == 1


def test_refreshing_a_version_needs_no_management_key() -> None:
    harness = EngineHarness(targets=(target(policy=replace(POLICY, every=timedelta(days=90))),))
    harness.vault.delete_version_after[""] = timedelta(days=10)
    harness.run()
    served = harness.served_hash()
    for _ in range(12):
        harness.clock.advance(timedelta(days=1))
        harness.context.rate_limiter.block_writes("the management key is refused")
        harness.run()
    assert harness.served_hash() == served is not None


def test_a_version_is_refreshed_only_when_it_nears_its_deletion() -> None:
    """Vault keeps ten versions, and a rollback needs the older ones."""
    harness = EngineHarness(targets=(target(policy=replace(POLICY, every=timedelta(days=90))),))
    harness.vault.delete_version_after[""] = timedelta(days=10)
    harness.run()
    written = len(harness.vault.paths[PATH])
    for days, more in ((7, 0), (1, 1), (6, 1), (2, 2)):
        harness.clock.advance(timedelta(days=days))
        harness.run(full=True)
        assert len(harness.vault.paths[PATH]) == written + more


def test_the_installation_outlives_every_version() -> None:
    harness = EngineHarness()
    harness.vault.delete_version_after[""] = timedelta(minutes=5)
    harness.vault.put(
        f"{FakeLedgers.prefix}{INSTALLATION_DOCUMENT}", {"id": INSTALLATION, "schema": 1}
    )
    for _ in range(20):
        harness.clock.advance(timedelta(minutes=1))
        refresh_stored_documents(harness.context, ())
    assert read_installation(harness.context.ledgers) == Installation(id=INSTALLATION)
