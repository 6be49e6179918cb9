"""A stored reason is shown only for the stop for which it was given."""

import pytest

from rotator.core.customers.scheduled_settings import utc_midnight
from rotator.core.customers.settings import Customer
from rotator.core.customers.stop_reasons import RecordStopReason, find_stop_reason
from rotator.core.target import AccessState
from tests.support.samples.builders import DAY, NOW, ledger

ACTIVE, SUSPENDED = AccessState.ACTIVE, AccessState.SUSPENDED
STARTS = utc_midnight((NOW + 9 * DAY).date())
SCHEDULE = {"state": f"active until {STARTS:%Y-%m-%d} then suspended"}
IMMEDIATE = RecordStopReason(SUSPENDED, NOW, "unpaid")
SCHEDULED = RecordStopReason(SUSPENDED, STARTS, "unpaid", is_scheduled=True)


@pytest.mark.parametrize(
    ("edit", "customer", "expected"),
    [
        pytest.param(IMMEDIATE, Customer(SUSPENDED, NOW), "unpaid", id="suspended"),
        pytest.param(IMMEDIATE, Customer(ACTIVE, NOW, schedules=SCHEDULE), "", id="resumed"),
        pytest.param(IMMEDIATE, Customer(SUSPENDED, NOW + DAY), "", id="suspended again"),
        pytest.param(SCHEDULED, Customer(ACTIVE, NOW, schedules=SCHEDULE), "unpaid", id="upcoming"),
        pytest.param(
            SCHEDULED, Customer(SUSPENDED, STARTS + DAY, schedules=SCHEDULE), "unpaid", id="begun"
        ),
        pytest.param(SCHEDULED, Customer(SUSPENDED, NOW + DAY), "", id="replaced"),
    ],
)
def test_a_reason_belongs_to_one_stop(edit, customer, expected):
    stored = edit.apply(ledger())
    assert find_stop_reason(stored, customer, SUSPENDED) == expected
    assert find_stop_reason(stored, customer, AccessState.ENDED) == ""


@pytest.mark.parametrize("entry", ["text", {}, {"at": "soon"}])
def test_a_damaged_entry_is_no_reason(entry):
    stored = ledger().with_extension("why_suspended", entry)
    assert find_stop_reason(stored, Customer(SUSPENDED, NOW), SUSPENDED) == ""
