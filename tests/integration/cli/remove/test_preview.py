"""What `rotator remove` promises about old keys, and its warning about a running daemon."""

from datetime import timedelta

import pytest

from rotator.core.monitoring.liveness import LIVENESS_INTERVAL, ConfigDigests, LastRun
from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.clock import skip_sleeps

NAME = "billing-api"


@pytest.fixture
def first_key(stand):
    stand.write([NAME, "search"])
    stand.call("run", "--once")
    return stand.served()


def remove(stand, *flags):
    return " ".join(stand.call("remove", NAME, *flags).output.split())


def test_an_old_key_is_kept_if_the_secret_has_a_foreign_value(stand, first_key):
    stand.put("another provider's key")
    stand.call("run", "--once")
    output = remove(stand, "--yes")
    assert f"Keeps {first_key[:12]}" in output
    assert "while the secret has a foreign value" in output
    assert f"`rotator remove {NAME} --revoke`" in output
    remove(stand, "--revoke", "--yes")
    assert stand.issued()[first_key]["disabled"]
    assert stand.value() == "another provider's key"


@pytest.mark.parametrize(
    ("entry", "label"),
    [({}, "Keeps"), ({"removal": "at_once"}, "Keeps"), ({"compromised": True}, "Retires")],
    ids=["replaced", "retired", "leaked"],
)
def test_only_a_leaked_old_key_retires_if_the_secret_is_deleted(stand, first_key, entry, label):
    stand.call("rotate", NAME)
    vault = stand.sandbox.vault
    ledger = vault.read(f"rotator/targets/{NAME}")["data"]
    ledger["retiring"][0].update(entry)
    vault.write(f"rotator/targets/{NAME}", ledger)
    assert f"Retires {first_key[:12]}" in remove(stand)
    vault.delete(f"apps/{NAME}")
    assert f"{label} {first_key[:12]}" in remove(stand, "--yes")
    stand.call("run", "--once")
    assert stand.issued()[first_key]["disabled"] is (label == "Retires")


def record_daemon(stand, *, reads_file=False):
    """Write what a daemon records after it has loaded the present targets."""
    now = stand.sandbox.vault.now()
    config = stand.config()
    digest = config.digest if reads_file else "of another file"
    run = LastRun(
        at=now,
        host="web-1",
        next_at=now + LIVENESS_INTERVAL,
        rules_digest=config.rules,
        digests=ConfigDigests(digest, digest),
    )
    stand.sandbox.vault.write(f"rotator/{LIVENESS_DOCUMENT}", run.to_document())


@pytest.mark.usefixtures("instant_sleep")
def test_revoking_warns_before_the_confirmation_if_the_daemon_will_not_follow(stand, first_key):
    assert "outage" not in remove(stand, "--revoke")
    record_daemon(stand, reads_file=True)
    assert "outage" not in remove(stand, "--revoke")
    record_daemon(stand)
    warning = remove(stand, "--revoke")
    assert f"the daemon on web-1 may keep the target {NAME}" in warning
    assert "without --revoke, and reload the daemon there" in warning
    assert "outage" not in remove(stand, "--yes")
    assert "To avoid that, first reload the daemon there" in remove(stand, "--revoke")
    record_daemon(stand)
    assert "outage" not in remove(stand, "--revoke")
    assert not stand.issued()[first_key]["disabled"]


def test_a_hung_daemon_delays_the_revocation_by_ten_seconds(stand, first_key, monkeypatch):
    skip_sleeps(stand.times, monkeypatch.setattr)
    record_daemon(stand, reads_file=True)
    sleeps = stand.times.shift
    assert "has not confirmed this change" in remove(stand, "--revoke", "--yes")
    assert timedelta() < stand.times.shift - sleeps <= timedelta(seconds=10.5)
    assert stand.issued()[first_key]["disabled"]
    assert "outage" not in remove(stand, "--revoke"), "no key is left to revoke"


@pytest.mark.usefixtures("instant_sleep")
def test_a_revocation_that_fails_after_the_edit_says_so_and_can_be_repeated(stand, first_key):
    record_daemon(stand, reads_file=True)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=403, count=None))
    assert "removed from the configuration, but its keys may still work" in remove(
        stand, "--revoke", "--yes"
    )
    stand.sandbox.faults.clear()
    remove(stand, "--revoke", "--yes")
    assert stand.issued()[first_key]["disabled"]
