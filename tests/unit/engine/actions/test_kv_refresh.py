"""Secrets and state are rewritten before Vault's `delete_version_after` deletes them."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from rotator.core.keys.installation import INSTALLATION_DOCUMENT, Installation
from rotator.engine.installation import read_installation
from rotator.engine.storage.documents import refresh_expiring_documents
from tests.support.fakes.vault import FakeLedgers
from tests.unit.engine.harness import INSTALLATION, PATH, POLICY, Lab, target


def test_the_served_key_and_its_ledger_outlive_every_version() -> None:
    lab = Lab()
    lab.vault.delete_version_after[""] = timedelta(minutes=5)
    lab.run()
    served, ledger = lab.served_hash(), lab.ledger()
    assert ledger is not None
    lab.live(timedelta(hours=6))
    assert lab.served_hash() == served
    later = lab.ledger()
    assert later is not None
    assert (later.first_seen, later.served and later.served.hash) == (ledger.first_seen, served)
    assert len(lab.account.keys) == 1


def test_refreshing_a_version_needs_no_management_key() -> None:
    lab = Lab(targets=(target(policy=replace(POLICY, every=timedelta(days=90))),))
    lab.vault.delete_version_after[""] = timedelta(days=10)
    lab.run()
    served = lab.served_hash()
    for _ in range(12):
        lab.clock.advance(timedelta(days=1))
        lab.context.rate_limiter.block_writes("the management key is refused")
        lab.run()
    assert lab.served_hash() == served is not None


def test_a_version_is_refreshed_only_when_it_nears_its_deletion() -> None:
    """Vault keeps ten versions, and a rollback needs the older ones."""
    lab = Lab(targets=(target(policy=replace(POLICY, every=timedelta(days=90))),))
    lab.vault.delete_version_after[""] = timedelta(days=10)
    lab.run()
    written = len(lab.vault.paths[PATH])
    for days, more in ((7, 0), (1, 1), (6, 1), (2, 2)):
        lab.clock.advance(timedelta(days=days))
        lab.run(full=True)
        assert len(lab.vault.paths[PATH]) == written + more


def test_the_installation_outlives_every_version() -> None:
    lab = Lab()
    lab.vault.delete_version_after[""] = timedelta(minutes=5)
    lab.vault.put(f"{FakeLedgers.prefix}{INSTALLATION_DOCUMENT}", {"id": INSTALLATION, "schema": 1})
    for _ in range(20):
        lab.clock.advance(timedelta(minutes=1))
        refresh_expiring_documents(lab.context, [INSTALLATION_DOCUMENT])
    assert read_installation(lab.context.ledgers) == Installation(INSTALLATION)
