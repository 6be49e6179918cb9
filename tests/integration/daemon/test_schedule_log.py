"""The daemon's log has the current due time of each application's key."""

from datetime import datetime, timedelta

from tests.integration.daemon.harness import running, wait_until_resynced
from tests.support.stand import eventually


def test_the_due_time_is_logged_at_the_start_and_after_a_change_of_the_policy(stand, caplog):
    def logged_days():
        lines = [line for line in caplog.records if "is due for rotation" in line.getMessage()]
        times = (datetime.fromisoformat(line.json_fields["until"]) for line in lines)
        return [round((at - stand.times()) / timedelta(days=1)) for at in times]

    assert stand.run("run", "--once").returncode == 0
    caplog.set_level("INFO")
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.write(policy='every = "10d"')
        daemon.reload()
        eventually(lambda: len(logged_days()) > 1, "the new due time")
    assert logged_days() == [30, 10]
