"""Each kind of limit enters the three budgets as the table in `target_budgets` says."""

from copy import replace
from math import inf

import pytest

from rotator.core.keys.model import KeyLimit, SpendCounters
from rotator.core.ledger.console_limits import SharedConsoleLimit
from rotator.core.spending.byok import plan_byok_warning
from rotator.core.spending.limit_in_force import check_lower_limit
from rotator.core.spending.limits import should_deactivate_for_limit
from rotator.core.spending.restored_limit import find_unrecorded_limits
from rotator.core.spending.target_budgets import (
    build_enforced_budget,
    build_new_key_budget,
    build_reported_budget,
)
from rotator.core.target import KeySettings, OverLimitAction
from tests.support.samples.builders import A, B, served
from tests.unit.core.spending.builders import TWO_KEYS, key, listing_snapshot


def observe(limit=None, own_limit=20.0, *, is_shared=True, is_exempt=False):
    """Return a target whose served key has spent $5, and whose old key has spent $16."""
    stored = replace(TWO_KEYS, served=served(is_limit_exempt=is_exempt))
    observed = listing_snapshot(
        key(A, 5.0, own_limit),
        key(B, 16.0),
        settings=KeySettings(limit=limit, over_limit=OverLimitAction.DISABLE),
        stored_ledger=SharedConsoleLimit().apply(stored) if is_shared else stored,
    )
    return replace(observed, guardrail_budget=KeyLimit(40.0, "monthly", include_byok=False))


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ({"limit": 30.0}, [(21, 30), (21, 30), (21, 30)]),
        ({"limit": 30.0, "is_exempt": True}, [(5, 20), None, (16, 30)]),
        ({}, [(21, 20), (21, 20), None]),
        ({"is_shared": False}, [(5, 20), None, None]),
        ({"own_limit": None}, [None, (21, 40), None]),
    ],
)
def test_each_budget_has_its_spending_and_limit(limits, expected):
    observed = observe(**limits)
    budgets = [
        build_reported_budget(observed),
        build_enforced_budget(observed),
        build_new_key_budget(observed, observed.find_served_key()),
    ]
    assert [budget and (budget.total_spent, budget.limit_amount) for budget in budgets] == expected


def test_a_spent_console_limit_is_not_enforced_like_a_configured_one():
    assert should_deactivate_for_limit(observe(limit=20.0))
    assert not should_deactivate_for_limit(observe())
    assert find_unrecorded_limits(observe(limit=20.0)) == {}
    assert find_unrecorded_limits(observe()).keys() == {A, B}


@pytest.mark.parametrize("limit", [None, 30.0, inf])
def test_an_exempt_keys_own_limit_is_no_lower_limit_in_force(limit):
    assert check_lower_limit(observe(limit, is_exempt=True)) is None


@pytest.mark.parametrize(
    ("spent", "byok", "warned_limit"), [(5, 25, None), (5, 26, 30), (31, 0, None)]
)
def test_byok_spending_is_compared_with_the_configured_limit(spent, byok, warned_limit):
    observed = listing_snapshot(
        key(A, spent, 20.0, byok=SpendCounters(*[byok] * 4)), settings=KeySettings(limit=30.0)
    )
    # No run raises a key that another target serves, so its own limit is the one in force.
    observed = replace(observed, served_by_peers={A: frozenset({"search"})})
    assert build_reported_budget(observed).limit_amount == 20
    plan = plan_byok_warning(observed)
    assert (plan and plan.action.edit.apply(observed.ledger).byok_warning.limit) == warned_limit
