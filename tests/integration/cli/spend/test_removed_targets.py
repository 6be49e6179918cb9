"""``rotator spend`` keeps this month's spending of a target that has no marked key left."""

from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from rotator.core.keys.marker import KeyMarker
from rotator.engine.storage.usage_reports import KEY_USAGE_NAME
from tests.support.scenarios.application import NAME, POLICY
from tests.support.scenarios.customers import GROUP, key_of
from tests.support.stand import Stand

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture
def removed(stand: Stand, monkeypatch: pytest.MonkeyPatch) -> Stand:
    """A stand whose removed target has spent $7 with an imported key, and $3 since its removal."""
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    stand.put(stand.make_key())
    stand.write([NAME, "other"], policy=POLICY)
    stand.call("run", "--once")
    stand.sandbox.account.spend(stand.served(), 7.0)
    assert stand.call("remove", NAME, "--yes").exit_code == 0
    stand.call("run", "--once")
    stand.sandbox.account.spend(stand.served(), 3.0)
    return stand


def spent_by_name(stand: Stand, *arguments: str) -> dict[str, float]:
    report = stand.document("spend", *arguments)
    assert report["other_keys"]["spent"] == 0.0
    return {row["name"]: row["spent"] for row in report["spending"]}


def test_the_current_month_agrees_with_its_final_report(removed: Stand) -> None:
    month = removed.document("spend")["period"]
    assert spent_by_name(removed) == {NAME: 10.0, "other": 0.0}
    assert spent_by_name(removed, NAME) == {NAME: 10.0}
    assert spent_by_name(removed, "other") == {"other": 0.0}

    removed.call("run", "--once")
    removed.times.shift += timedelta(days=25)
    removed.call("run", "--once")
    assert spent_by_name(removed, "--month", month) == {NAME: 10.0}
    assert spent_by_name(removed) == {"other": 0.0}


@pytest.mark.slow
def test_a_removed_customer_is_reported_after_the_key_is_deleted(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    stand.write(more=GROUP, policy=POLICY)
    stand.call("customer", "add", "acme")
    stand.call("run", "--once")
    key_hash = key_of(stand, "acme")["hash"]
    stand.sandbox.account.spend(key_hash, 9.0)
    assert stand.call("customer", "end", "acme", "--yes").exit_code == 0
    for _ in range(3):
        stand.call("run", "--once")
        stand.times.shift += timedelta(days=4)
    assert stand.issued()[key_hash]["deleted"]
    stand.sandbox.vault.write("customers", {"bolt": {}})
    assert spent_by_name(stand, "--by", "customer") == {"customers/acme": 9.0}


@pytest.mark.slow
def test_a_removed_target_is_not_counted_twice_without_the_readings_of_keys(removed: Stand) -> None:
    removed.write([])
    removed.sandbox.account.delete_key(
        f"Bearer {removed.sandbox.management_key}", removed.served("other")
    )
    removed.times.shift += timedelta(days=1)
    removed.call("run", "--once")  # stores the daily report, which has only totals
    removed.sandbox.vault.write(f"rotator/spend/{KEY_USAGE_NAME}", {"damaged": True})
    report = removed.document("spend")
    assert report["other_keys"]["spent"] + sum(row["spent"] for row in report["spending"]) == 10.0


def test_a_marked_key_is_reported_without_its_ledger_and_stored_readings(stand: Stand) -> None:
    stand.install()
    stand.make_key(str(KeyMarker("test", "0123456789abcdef", "lost", "1" * 16)))
    stand.sandbox.account.spend(next(iter(stand.issued())), 4.0)
    assert spent_by_name(stand) == {"lost": 4.0}
