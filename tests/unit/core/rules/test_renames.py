"""Which of a former group's old keys a customer's target takes over."""

import pytest

from rotator.core.reasons import Reason
from rotator.core.rules.renames import plan_former_keys
from tests.support.samples.builders import (
    A,
    B,
    after,
    ledger,
    quarantined,
    retiring,
    snapshot,
    target,
)
from tests.support.tables import cases

ACME = target(name="us/acme")


@cases(
    ("key", "is_taken"),
    {
        "an enabled key": (retiring(B), True),
        "a leaked key": (retiring(B, Reason.COMPROMISED), True),
        "a key that was enabled again": (quarantined(B, enabled_by_hand=True), True),
        "a disabled key": (quarantined(B), False),
        "a key that the customer never had": (retiring(B, Reason.NEVER_SERVED), False),
        "a key at a former path": (retiring(B, Reason.LEFT_BEHIND), False),
        "a key that is served again": (retiring(A), False),
    },
)
def test_a_customer_takes_over_the_old_keys_that_still_work(key, is_taken):
    for source in ({"former_keys": (key,)}, {"sibling_ledgers": (ledger(retiring=(key,)),)}):
        assert bool(plan_former_keys(snapshot(target=ACME, **source))) is is_taken


def test_a_key_that_two_groups_have_is_taken_over_once_with_its_dates():
    key = retiring(B)
    observed = snapshot(target=ACME, former_keys=(key,), sibling_ledgers=(ledger(retiring=(key,)),))
    updated = after(observed, plan_former_keys(observed))
    assert [(old.hash, old.since) for old in updated.retiring] == [(B, key.since)]
    assert plan_former_keys(snapshot(updated, target=ACME, former_keys=(key,))) is None


def test_a_deleted_key_is_not_taken_over_again():
    deleted = ledger(deleted=(quarantined(B),))
    assert plan_former_keys(snapshot(deleted, target=ACME, former_keys=(retiring(B),))) is None


@pytest.mark.parametrize("other", [target(), target(name="us/acme", is_configured=False)])
def test_neither_an_application_nor_another_former_group_takes_over(other):
    assert plan_former_keys(snapshot(target=other, former_keys=(retiring(B),))) is None
