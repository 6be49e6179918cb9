"""`status` for a target that was deleted from the configuration, and still has an old key."""

from datetime import timedelta

import pytest

from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


def test_its_served_key_is_not_called_unaccounted(stand):
    policy = 'every = "90d"\ngrace = "4d"'
    stand.write(["shop", "bot"], policy=policy)
    run(stand, "run", "--once")
    stand.sandbox.account.spend(stand.served("bot"), 1)
    stand.times.advance(timedelta(hours=1))
    run(stand, "rotate", "bot")
    stand.write(["shop"], policy=policy)
    for days in (5, 31):
        stand.times.advance(timedelta(days=days))
        run(stand, "run", "--once", code=None)
    output = run(stand, "status", code=3)
    assert "rotator remove bot" in output
    assert "-remove-data" not in output
