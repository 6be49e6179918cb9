"""Which actions disable a key that is in use."""

from __future__ import annotations

import pytest

from rotator.core.reasons import Reason
from rotator.core.rules.cut_off import find_key_disabled_in_use
from rotator.core.target import AccessState, RotationPolicy
from tests.support.samples.builders import (
    DAY,
    HOUR,
    NOW,
    B,
    issued,
    key_lookups,
    ledger,
    plan,
    retiring,
    snapshot,
    target,
)


def observe(*, disabled=False, disable_claimed=False, **changes):
    entry = retiring(B, Reason.RETIRED, since=NOW - 2 * DAY, disable_claimed=disable_claimed)
    lookups = key_lookups(issued(), issued(B, last_used_at=NOW - HOUR, disabled=disabled))
    return snapshot(ledger(retiring=(entry,)), lookups=lookups, target=target(**changes))


@pytest.mark.parametrize("claimed", [True, False])
def test_a_key_that_is_found_disabled_counts_only_if_rotator_sent_the_request(claimed):
    observed = observe(disabled=True, disable_claimed=claimed)
    assert bool(find_key_disabled_in_use(observed, plan(observed).action)) is claimed


@pytest.mark.parametrize(
    "changes", [{"name": "users/acme"}, {"is_configured": False}, {"access": AccessState.ENDED}]
)
def test_customers_and_removed_or_ended_targets_are_exempt(changes):
    action = plan(observe()).action
    assert find_key_disabled_in_use(observe(), action)
    assert find_key_disabled_in_use(observe(**changes), action) is None


@pytest.mark.parametrize(
    ("hours_replaced", "hours_idle", "is_reported"), [(5, 1, True), (5, 4.5, False), (25, 2, False)]
)
def test_a_use_during_the_grace_period_counts_only_if_that_period_is_cut_short(
    hours_replaced, hours_idle, is_reported
):
    entry = retiring(B, Reason.RETIRED, since=NOW - hours_replaced * HOUR)
    lookups = key_lookups(issued(), issued(B, last_used_at=NOW - hours_idle * HOUR))
    policy = RotationPolicy(grace=DAY)
    observed = snapshot(ledger(retiring=(entry,)), lookups=lookups, target=target(policy=policy))
    assert bool(find_key_disabled_in_use(observed, plan(observed).action)) is is_reported
