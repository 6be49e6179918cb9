"""A daemon shows what commands change in a ledger, without polling every ledger."""

from datetime import timedelta

import pytest

from rotator.engine.storage import ledger_changes
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.harness import running, wait_until_resynced, web_views
from tests.support.stand import eventually

INDEX = f"rotator/{ledger_changes.CHANGE_INDEX_DOCUMENT}"


def test_metrics_and_page_follow_hold_and_release_without_a_resync(stand):
    stand.write(daemon='resync = "1h"\nwatch = "300ms"')

    def is_held(value):
        metric = f'rotator_target_held{{target="billing-api"}} {value}'
        return metric in web_views(daemon)[1].render().decode()

    with running(stand) as daemon:
        wait_until_resynced(daemon)
        first_resync = daemon.state.resynced_at
        assert stand.run("hold", "billing-api", "--why", "code freeze").returncode == 0
        eventually(lambda: is_held(1.0), "the metric shows the hold", 30)
        assert "code freeze" in web_views(daemon)[0].render({}).decode()
        assert stand.run("release", "billing-api").returncode == 0
        eventually(lambda: is_held(0.0), "the metric shows the release", 30)
        assert daemon.state.resynced_at == first_resync

        # Once the daemon has seen the change, the entry must not cause further passes.
        changes = ledger_changes.read_ledger_changes(daemon.state.context)
        (snapshot,) = daemon.state.registry.snapshots()
        assert not ledger_changes.is_snapshot_outdated(snapshot, changes)
        later = {name: at + timedelta(days=1) for name, at in changes.items()}
        assert ledger_changes.is_snapshot_outdated(snapshot, later)


@pytest.mark.table
@pytest.mark.parametrize("damaged", [{"targets": []}, {"targets": {"a": "2026-01-01"}}, {"x": 1}])
def test_a_damaged_index_is_replaced(stand, damaged):
    stand.call("run", "--once")
    stand.sandbox.vault.write(INDEX, damaged)
    assert stand.call("hold", "billing-api", "--why", "test").exit_code == 0
    assert list(stand.sandbox.vault.read(INDEX)["data"]["targets"]) == ["billing-api"]


def test_the_index_keeps_only_the_latest_entries(stand, monkeypatch):
    monkeypatch.setattr(ledger_changes, "MAX_ENTRIES", 2)
    stand.write(["c", "b", "a"])
    stand.call("run", "--once")
    for name in ("c", "b", "a"):
        stand.call("hold", name, "--why", "test")
    assert set(stand.sandbox.vault.read(INDEX)["data"]["targets"]) == {"a", "b"}


def test_a_hold_succeeds_with_a_warning_if_the_index_cannot_be_written(stand):
    stand.call("run", "--once")
    path = f"/v1/secret/data/{INDEX}"
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path=path, status=403, count=None)
    )
    result = stand.call("hold", "billing-api", "--why", "test")
    assert (result.exit_code, "until the next resync" in result.stderr) == (0, True)
    assert stand.document("status")["targets"][0]["state"] == "held"
