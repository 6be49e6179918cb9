"""A hold blocks the renewal of an expiring key, but not silently."""

import pytest

from tests.support.scenarios.expiring_keys import DAY, serve_expiring_key


@pytest.mark.usefixtures("fixed_date")
def test_a_held_key_that_is_due_for_renewal_needs_attention_until_the_release(
    stand, advance_clock, receiver
):
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write(more='[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
    expires_at = serve_expiring_key(stand, 60 * DAY)
    held = stand.served()
    assert stand.call("hold", "billing-api", "--why", "migration").exit_code == 0
    advance_clock(58 * DAY)
    for command in ("run --once", "run --once", "status"):
        result = stand.call(*command.split())
        assert result.exit_code == 3, result.output
    assert stand.call("check", "--strict").exit_code == 1
    (notification,) = receiver.messages
    assert f"expires at {expires_at:%Y-%m-%d %H:%M} UTC" in notification["message"]
    assert "`rotator release billing-api`" in notification["message"]
    assert "skipped" in stand.call("rotate", "--all", "--yes").stdout
    assert stand.served() == held

    for command in ("release billing-api", "run --once", "status"):
        assert stand.call(*command.split()).exit_code == 0
    assert stand.served() != held
