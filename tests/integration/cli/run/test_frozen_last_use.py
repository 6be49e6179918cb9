"""`run --once` against an OpenRouter that does not update `last_used_at`."""

from datetime import timedelta

import pytest

# The periods are long and the clock is simulated. With periods of milliseconds, a slow run would
# take two readings by itself, and would rightly find that nothing was spent between them.
POLICY = 'every = "30d"\ngrace = "1h"\ndrain = { quiet_for = "10m", deadline = "1d" }'
CRON_INTERVAL = timedelta(minutes=30)


@pytest.mark.usefixtures("instant_sleep")
@pytest.mark.usefixtures("fixed_date")
def test_run_once_keeps_an_old_key_until_its_spending_stops(stand):
    account = stand.sandbox.account
    stand.write(["app"], POLICY)
    stand.call("run", "--once")
    old = stand.served("app")
    account.spend(old, 0.01)
    account.deviations.last_used_at_frozen = True
    stand.times.shift += timedelta(minutes=1)
    assert stand.call("rotate", "app").exit_code == 0

    def run_from_cron():
        stand.times.shift += CRON_INTERVAL
        result = stand.call("run", "--once")
        assert result.exit_code in (0, 3), result.output  # 3 once the use is late

    for _ in range(8):  # four hours, which is well past the grace period
        account.spend(old, 0.01)
        run_from_cron()
        assert account.works(old)

    assert stand.document("status", code=3)["targets"][0]["findings"][0]["reason"] == "not_switched"
    account.spend(stand.served("app"), 0.01)  # the application switches
    for _ in range(4):  # late spending requires the grace period plus `quiet_for` again
        run_from_cron()
    assert not account.works(old)
