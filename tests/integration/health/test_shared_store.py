"""Processes that share a store neither hide each other's failures nor leave them open."""

import pytest

from tests.integration.health.harness import HOUR


def test_a_healthy_configuration_does_not_hide_the_failure_of_another(unattended):
    with unattended("runs", step=HOUR) as rig:
        rig.start()
        failing = rig.stand.path.read_text()
        healthy = failing.replace("billing-api", "search")
        healthy = healthy.replace(rig.openrouter.url, rig.sandbox.openrouter_url)
        rig.openrouter.down()
        for _ in range(3):
            rig.advance(HOUR)
            rig.stand.path.write_text(healthy)  # the same path, as in two containers
            assert rig.stand.call("run", "--once").exit_code == 0
            rig.stand.path.write_text(failing)
        (alert,) = rig.take_notifications()
        assert "connection refused" in alert
        rig.openrouter.up()
        rig.advance(HOUR)
        (recovery,) = rig.take_notifications()
        assert "works again" in recovery


@pytest.mark.slow
def test_a_daemon_with_a_new_host_name_ends_the_alert_of_its_predecessor(unattended, monkeypatch):
    with unattended("daemon", "stand", step=HOUR) as rig:
        rig.start()
        rig.openrouter.down()
        rig.advance(3 * HOUR)
        assert len(rig.take_notifications()) == 1
        monkeypatch.setattr("socket.gethostname", lambda: "new-pod")
        rig.openrouter.up()
        rig.start()
        rig.advance(2 * HOUR)
        assert rig.take_notifications() == ["rotator on new-pod works again"]


@pytest.mark.slow
def test_a_healthy_daemon_does_not_end_the_alert_of_a_replica(unattended, monkeypatch):
    with unattended("daemon", "stand", step=HOUR) as healthy:
        healthy.start()
        monkeypatch.setattr("socket.gethostname", lambda: "replica")
        with unattended("daemon", "stand", step=HOUR) as replica:
            replica.start()
            replica.openrouter.down()
            replica.advance(3 * HOUR)
            assert len(replica.take_notifications()) == 1
            healthy.advance(3 * HOUR)
            assert not healthy.take_notifications()
