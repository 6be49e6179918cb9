"""A custom field that seems to stop access is detected, but changes nothing."""

import pytest

from rotator.core.customers.ignored_stops import find_ignored_stops
from rotator.core.target import AccessState
from tests.support.samples.customers import FACTS, sync_in_order


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("disabled", True), ("Disabled", "yes"), ("target_disabled", 1), ("isBlocked", True),
        ("active", False), ("is_active", 0), ("enabled", "false"), ("access", "denied"),
        ("status", "cancelled"), ("subscription_status", "Canceled"), ("account_state", "inactive"),
        ("deleted_at", "2026-01-31T10:00:00Z"), ("expires", "2026-01-31"), ("cancel_at_period_end", True),
    ],
)  # fmt: skip
def test_a_field_that_looks_like_a_stop_is_detected_and_the_customer_stays_active(field, value):
    records = {"acme": {**FACTS, "state": "active", field: value}, "beta": FACTS}
    followed = sync_in_order(records)
    assert find_ignored_stops(followed, records) == {"acme": field}
    assert followed.roster.customers["acme"].access is AccessState.ACTIVE
    assert not followed.errors


@pytest.mark.parametrize(
    "record",
    [
        {
            "disabled": False,
            "blocked": "no",
            "active": True,
            "deleted_at": None,
            "expires": "never",
        },
        {"newsletter_disabled": True, "mfa_enabled": False, "order_status": "cancelled"},
        {"shop": {"active": False}, "status": {"code": "cancelled"}, "note": "blocked"},
        {"disabled sk-or-v1-0123456789abcdef": True},
        {"state": "suspended", "disabled": True},
        {"state": "active until 2099-01-01 then ended", "status": "cancelled"},
        "not settings",
    ],
)
def test_other_fields_and_customers_that_are_stopped_anyway_are_not_reported(record):
    assert find_ignored_stops(sync_in_order({"acme": record}), {"acme": record}) == {}


def test_a_record_that_was_written_as_a_string_is_checked_too():
    records = {"acme": '{"disabled": true}'}
    assert find_ignored_stops(sync_in_order(records), records) == {"acme": "disabled"}
