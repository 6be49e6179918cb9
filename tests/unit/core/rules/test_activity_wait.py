"""How long the drain check waits for the activity to list a day."""

from datetime import timedelta

import pytest

from rotator.core.rules.drain_activity import round_up_to_listed_days
from rotator.core.spending.activity import SETTLING_TIME


@pytest.mark.parametrize(("hours", "days"), [(1, 1), (24, 1), (25, 2)])
def test_the_wait_lasts_until_the_last_idle_day_has_settled(hours, days):
    wait = round_up_to_listed_days(timedelta(hours=hours))
    assert wait - timedelta(days=days) == SETTLING_TIME > timedelta()
