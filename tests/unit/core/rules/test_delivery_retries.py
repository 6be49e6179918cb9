"""Which deliveries are too urgent to wait."""

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.core.rules.delivery_retries import is_delivery_urgent
from tests.support.samples.builders import DAY, HOUR, NOW, B, ledger, retiring, snapshot


def pending_delivery(request=None, since=NOW - HOUR, **recorded):
    return snapshot(
        ledger(retiring=(retiring(B, since=since, **recorded),), delivered_key=B), request=request
    )


DELIVERIES = {
    "in an emergency": (pending_delivery(OperatorRequest(compromised=True)), True),
    "even days after a leak": (pending_delivery(since=NOW - 2 * DAY, compromised=True), True),
    "after a revocation": (pending_delivery(disabled_at=NOW), True),
    "not days after it": (pending_delivery(since=NOW - 2 * DAY, disabled_at=NOW - 2 * DAY), False),
    "not on a routine request": (pending_delivery(OperatorRequest()), False),
}


@pytest.mark.parametrize("case", DELIVERIES)
def test_a_delivery_is_urgent(case):
    observed, is_urgent = DELIVERIES[case]
    assert is_delivery_urgent(observed) is is_urgent
