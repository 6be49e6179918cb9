"""What operators are told before and after the management key stops working."""

import pytest

from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from tests.integration.health.harness import DAY, MODES, STEP


@pytest.mark.parametrize("mode", MODES)
def test_the_expiry_is_notified_once_in_the_last_14_days_and_the_last_quarter(unattended, mode):
    with unattended(mode) as rig:

        def replace_key(days):
            expires_at = rig.stand.times() + days * DAY
            rig.key_file.write_text(rig.sandbox.account.add_management_key(expires_at=expires_at))

        def notifications_after(days):
            rig.stand.times.shift += days * DAY
            rig.advance(STEP)
            return rig.take_notifications()

        replace_key(days=15)
        rig.start()
        assert not rig.take_notifications()
        (alert,) = notifications_after(days=1)
        assert "management key expires on 2026-12-31" in alert
        assert str(rig.key_file) in alert
        assert not notifications_after(days=1)

        replace_key(days=8)
        assert not notifications_after(days=0.1)
        assert not notifications_after(days=5.5)
        assert len(notifications_after(days=1)) == 1


def test_a_run_says_once_that_the_key_is_rejected_and_names_its_file(unattended):
    with unattended("runs") as rig:
        rig.start()
        rig.key_file.write_text("mistyped")
        output = rig.stand.call("run", "--once").output
        assert output.count("the management key is rejected") == 1, output
        assert f"store it in file {rig.key_file}" in output
        (notification,) = rig.receiver.messages
        assert MANAGEMENT_KEYS_URL in notification["message"], "the link has no invisible spaces"
