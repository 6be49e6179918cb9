"""When the planner marks the key that a customer's entry reports as leaked."""

from copy import replace

import pytest

from rotator.core.ledger.edits import MarkCompromised
from rotator.core.model.actions import NeedKeyLookup, UpdateLedger
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import KeyLookupResult
from rotator.core.planner.reported_leaks import plan_reported_leak
from rotator.core.target import AccessState
from tests.support.samples.builders import A, issued, ledger, listing, snapshot, target

ACME = replace(target(), name="shop/acme", leaked_key=A[:12])


def reported(**changes):
    observed = snapshot(ledger(), target=ACME, lookups={A: KeyLookupResult(issued(A))})
    return replace(observed, **changes)


def test_only_a_lookup_shows_that_the_key_was_not_stopped_in_the_console():
    listed = reported(lookups={}, listing=listing(issued(A)))
    assert plan_reported_leak(listed).needs == (NeedKeyLookup(A),)
    assert plan_reported_leak(reported()).action == UpdateLedger(MarkCompromised())


def test_a_suspended_customers_key_is_marked_before_a_resume_can_enable_it():
    stopped = replace(ledger(), served=replace(ledger().served, disable_claimed=True))
    observed = snapshot(stopped, target=replace(ACME, access=AccessState.SUSPENDED))
    assert plan_reported_leak(observed).action == UpdateLedger(MarkCompromised())


@pytest.mark.parametrize(
    "changes",
    [
        {"target": replace(ACME, is_configured=False)},
        {"may_read_values": False},
        {"request": OperatorRequest()},
    ],
)
def test_a_report_is_left_to_a_run_of_the_group_that_serves_the_key(changes):
    assert plan_reported_leak(reported(**changes)) is None
