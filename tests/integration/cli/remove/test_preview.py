"""What `rotator remove` promises about old keys, and its warning about a running daemon."""

from __future__ import annotations

import pytest

from rotator.core.monitoring.liveness import LIVENESS_INTERVAL, LastRun
from rotator.engine.storage.liveness import LIVENESS_DOCUMENT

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


def record_daemon(stand):
    """Write what a daemon records after it has loaded the present configuration."""
    now = stand.sandbox.vault.now()
    run = LastRun(now, "web-1", next_at=now + LIVENESS_INTERVAL, rules_digest=stand.config().rules)
    stand.sandbox.vault.write(f"rotator/{LIVENESS_DOCUMENT}", run.to_json())


def test_revoking_warns_before_the_confirmation_until_the_daemon_has_reloaded(stand, first_key):
    assert "outage" not in remove(stand, "--revoke")
    record_daemon(stand)
    warning = remove(stand, "--revoke")
    assert f"the running daemon has the target {NAME}" in warning
    assert "without --revoke, send the daemon SIGHUP, and then" in warning
    assert "outage" not in remove(stand, "--yes")
    assert f"the running daemon may still have the target {NAME}" in remove(stand, "--revoke")
    record_daemon(stand)
    assert "outage" not in remove(stand, "--revoke")
    assert not stand.issued()[first_key]["disabled"]


def test_a_running_daemon_does_not_delay_the_revocation(stand, first_key):
    record_daemon(stand)
    assert "outage" in remove(stand, "--revoke", "--yes")
    assert stand.issued()[first_key]["disabled"]
    assert "outage" not in remove(stand, "--revoke"), "no key is left to revoke"
