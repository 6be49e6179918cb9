"""A closed month has the scheduled changes that were due, even if rotator did not run."""

from datetime import UTC, datetime

import pytest

from rotator.core.customers.month_ends import list_subscriptions
from rotator.core.customers.roster import Roster
from rotator.core.customers.settings import Customer
from rotator.core.target import AccessState

WRITTEN = datetime(2026, 11, 10, tzinfo=UTC)
MONTH_END = datetime(2026, 11, 30, 23, 59, tzinfo=UTC)


@pytest.mark.parametrize(
    ("schedules", "expected"),
    [
        ({"plan": "pro until 2026-11-20 then free"}, ("free", "active")),
        ({"plan": "pro until 2026-12-01 then free"}, ("pro", "active")),
        ({"state": "active until 2026-11-20 then ended"}, ("pro", "ended")),
        ({"state": "active until 2026-12-01 then ended"}, ("pro", "active")),
        # The roster was written after that date, so its state is the one in force.
        ({"state": "active until 2026-11-05 then ended"}, ("pro", "active")),
        ({"limit": "10 until 2026-11-20 then 5"}, ("pro", "active")),
    ],
)
def test_a_schedule_changes_only_its_own_setting_and_only_when_due(schedules, expected):
    customer = Customer(AccessState.ACTIVE, WRITTEN, plan="pro", schedules=schedules)
    (found,) = list_subscriptions(Roster({"acme": customer}), WRITTEN, {"acme"}, MONTH_END).values()
    assert (found.plan, found.state) == expected
