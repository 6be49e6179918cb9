"""SIGUSR1 skips a target only for a reason that still applies, whenever the daemon last polled."""

import pytest

from tests.support.daemon.harness import (
    running,
    wait_until_idle,
    wait_until_resynced,
    wait_until_rotated,
)
from tests.support.scenarios.customers import GROUP, key_of, patch


@pytest.fixture(autouse=True)
def _without_polls(monkeypatch):
    monkeypatch.setattr("rotator.daemon.loop.Daemon._schedule_periodic_jobs", lambda _: None)


def request_rotation(daemon, name):
    """Reconcile only one target, so that it learns nothing from another target's reconcile."""
    daemon.state.registry.request_rotation_of_all()
    daemon._reconciler._reconcile_target(name, None)


@pytest.mark.parametrize("separation", ["rotated", "pasted", None])
def test_a_target_is_skipped_only_while_it_shares_its_key(stand, separation):
    stand.write(["busy", "standby"])
    shared = stand.make_key()
    for name in ("busy", "standby"):
        stand.put(shared, name)
    stand.call("run", "--once")
    started = stand.times()
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        wait_until_idle(daemon, started)
        if separation == "rotated":
            assert stand.call("rotate", "standby").exit_code == 0
        elif separation == "pasted":
            stand.put(stand.make_key(), "standby")
        request_rotation(daemon, "busy")
        assert "busy" not in daemon.state.registry.pending_requests()
    assert (stand.value("busy") == shared) == (separation is None)


@pytest.mark.parametrize("state", ["active", "suspended"])
def test_a_customer_is_skipped_only_while_the_list_suspends_the_customer(stand, state):
    stand.write([], more=GROUP)
    for earlier_state in ("active", "suspended"):
        patch(stand, acme={"state": earlier_state})
        stand.call("run", "--once")
    old = key_of(stand, "acme")["hash"]
    started = stand.times()
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        wait_until_idle(daemon, started)
        patch(stand, acme={"state": state})
        daemon.rotate_all()
        wait_until_rotated(daemon)
    assert (key_of(stand, "acme")["hash"] == old) == (state == "suspended")
