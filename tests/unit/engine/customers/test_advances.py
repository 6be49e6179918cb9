"""The successor of a key that a customer reports has an advance, and then the remainder."""

from contextlib import nullcontext
from copy import replace
from datetime import UTC, datetime
from itertools import count

import pytest

from rotator.core.keys.model import KeyLimit
from rotator.core.ledger import edits
from rotator.core.ledger.console_limits import find_lowered_limit, read_shared_limit
from rotator.core.model.actions import SetKeyLimit
from rotator.core.planner.invariants import InvariantViolationError, assert_invariants
from rotator.core.reasons import Reason
from rotator.core.spending.advances import MAX_RUN_GAP, is_settling
from rotator.core.spending.budget_usage import compute_budget_usage
from rotator.core.spending.reached_limits import check_limit_exhausted
from rotator.core.target import KeySettings
from rotator.engine.observation.key_listing import list_account_keys
from rotator.engine.observation.key_watch import (
    compute_budget_usages,
    observe_targets_with_listing,
    observe_with_listing,
    observe_with_served_key,
)
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.reconcile import reconcile
from rotator.engine.resync import resync
from tests.support.fakes.faults import Kind, nth
from tests.support.samples.builders import DAY, HOUR, MINUTE
from tests.unit.engine.customers.button import KINDS, Customer

WRITES = {"openrouter.create", "openrouter.disable", "openrouter.limit", "vault.write"}
APRIL = datetime(2026, 4, 1, tzinfo=UTC)


def having_spent(amount, kind="monthly"):
    customer = Customer(kind)
    customer.spend(amount)
    customer.wait(5)
    return customer


def list_reasons(report):
    return [finding.reason for finding in report.status.findings]


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_key_has_a_tenth_and_after_five_minutes_what_is_really_left(kind):
    customer = having_spent(10, kind)
    customer.spend(7.5)  # OpenRouter does not show this yet.
    customer.press()
    assert (customer.list_working_keys(), customer.limit) == ([customer.served], 4)
    customer.wait(4)
    assert customer.limit == 4
    customer.wait(2)
    assert customer.limit == 32.5
    customer.spend(20)
    customer.wait(6)
    assert not customer.run().executed_actions
    assert customer.limits_set() == 1
    customer.run(after=APRIL + HOUR - customer.now)
    whole = {"prepaid": 32.5, "lifetime guardrail": 32.5, "monthly": 50, "console": 50}
    assert customer.limit == whole.get(kind)


@pytest.mark.parametrize("kind", KINDS)
def test_three_quick_presses_add_three_tenths(kind):
    customer = Customer(kind)
    spent = 50
    customer.spend(50)
    for _ in range(3):
        customer.press()
        spent += customer.limit
        customer.spend(customer.limit)
    customer.wait(10)
    assert (spent, customer.limit) == (65, 5)


@pytest.mark.parametrize("kind", ["monthly", "console", "guardrail"])
@pytest.mark.parametrize(("spent", "advance"), [(45, 1), (49.4, 0.6), (50, 0)])
def test_an_advance_is_at_least_a_dollar_or_all_that_is_left(kind, spent, advance):
    customer = having_spent(spent, kind)
    customer.press()
    assert customer.limit == advance


@pytest.mark.parametrize("kind", KINDS)
def test_a_customer_who_has_spent_nothing_loses_no_cent_and_can_press_again(kind):
    customer = Customer(kind)
    for _ in range(2):
        customer.press()
        assert customer.limit == 5
        customer.wait(7)
        assert customer.limit == (None if "guardrail" in kind else 50)
    record = read_shared_limit(customer.ledger)
    assert record is None or (record.lowered, record.suspended_until) == ({}, None)


@pytest.mark.parametrize("kind", ["monthly", "console", "guardrail"])
@pytest.mark.parametrize(("gap", "limit"), [(HOUR + 5 * MINUTE, 4), (2 * HOUR, 40)])
def test_with_rare_runs_the_key_gets_the_remainder_immediately(kind, gap, limit):
    customer = having_spent(10, kind)
    customer.report()
    customer.run(gap)
    assert customer.limit == limit
    customer.run(gap)
    assert customer.limit == 40


def test_with_rare_runs_an_unspent_budget_does_not_become_the_keys_own_limit():
    customer = Customer("guardrail")
    customer.report()
    customer.run(MAX_RUN_GAP + MINUTE)
    assert (len(customer.ledger.retiring), customer.limit) == (1, None)


@pytest.mark.parametrize("kind", ["monthly", "prepaid", "console", "guardrail"])
def test_a_second_advance_needs_no_listing_and_does_not_depend_on_the_first(kind):
    customer = having_spent(10, kind)
    customer.press()
    customer.account.deviations.spending_lag_seconds = 0
    customer.spend(4)
    customer.report()
    reconcile(customer.daemon.context, customer.target)
    assert customer.limit == 3.6


@pytest.mark.parametrize("kind", ["prepaid", "console", "guardrail"])
def test_an_old_key_that_cannot_be_looked_up_delays_no_replacement(kind):
    customer = having_spent(10, kind)
    customer.press()
    customer.report()
    leaked = customer.served
    lookups = count(1)
    customer.daemon.faults.choose = lambda _, name, __: (
        Kind.ERROR if name == "get" and customer.served == leaked and next(lookups) > 2 else None
    )
    reconcile(customer.daemon.context, customer.target)
    assert customer.daemon.faults.hit
    assert (customer.list_working_keys(), customer.limit) == ([customer.served], 4)
    assert customer.served != leaked


def test_the_five_minutes_begin_when_the_old_key_is_disabled():
    customer = having_spent(10)
    late = customer.now + 3 * MINUTE
    customer.daemon.faults.choose = lambda _, name, __: (
        Kind.ERROR if name == "disable" and customer.now < late else None
    )
    customer.press()
    customer.wait(7)
    assert (customer.list_working_keys(), customer.limit) == ([customer.served], 4)
    customer.wait(10)
    assert customer.limit == 40


def test_a_daemon_raises_the_advance_although_no_key_changes():
    customer = having_spent(10)
    customer.press()
    customer.wait(1)
    customer.request_resync()
    customer.wait(6)
    assert customer.limit == 40


def test_with_unknown_spending_there_is_no_advance_because_no_run_would_raise_it():
    customer = having_spent(10, "prepaid")
    unknown = edits.SetFields("restored", {"has_complete_spending": False})
    edit_ledger(customer.daemon.context, customer.target, unknown)
    customer.press()
    assert customer.limit == 40
    customer.spend(40)
    customer.change(key=KeySettings(limit=90.0, limit_reset="never"))
    assert Reason.ADVANCE_SPENT not in list_reasons(customer.run())


@pytest.mark.parametrize("has_raise", [False, True])
def test_a_spent_advance_is_a_wait_until_a_run_has_raised_it(has_raise):
    customer = having_spent(10, "prepaid")
    customer.press()
    if has_raise:
        customer.change(key=KeySettings(limit=60.0, limit_reset="never"))
        customer.wait(1)
    customer.account.deviations.spending_lag_seconds = 0
    customer.spend(customer.limit)
    customer.harness.clock.advance((1 if has_raise else 10) * MINUTE)
    assert observe_limit(customer).reason is Reason.ADVANCE_SPENT

    customer.run()
    customer.spend(customer.account._keys[customer.served].remaining(customer.now))
    customer.change(key=KeySettings(limit=90.0, limit_reset="never"))
    assert observe_limit(customer).reason is Reason.LIMIT_SPENT


def test_a_routine_remainder_is_no_advance():
    customer = having_spent(10, "prepaid")
    customer.rotate()
    customer.spend(40)
    customer.wait(5)
    customer.change(key=KeySettings(limit=90.0, limit_reset="never"), leaked_key="0" * 64)
    assert observe_limit(customer).reason is Reason.LIMIT_SPENT


def observe_limit(customer):
    (snapshot,) = observe_targets_with_listing(customer.daemon.context, [customer.target])
    return check_limit_exhausted(snapshot)


@pytest.mark.parametrize(("reported", "limit"), [(True, 0), (False, 50)])
def test_only_a_report_passes_on_a_stop_or_a_remainder_from_the_console(reported, limit):
    customer = having_spent(10, "console")
    if reported:
        customer.edit(0)
        customer.press()
    else:
        customer.press()
        customer.rotate()
    customer.run(after=31 * DAY if reported else MINUTE)
    assert (customer.limit, find_lowered_limit(customer.ledger, customer.served)) == (limit, None)


@pytest.mark.parametrize(
    ("edit", "amount", "is_allowed"),
    [(4, 40, True), (4, 60, False), (4, None, False), (7, 40, False)],
)
def test_the_invariants_allow_only_an_untouched_advance_to_be_raised(edit, amount, is_allowed):
    customer = having_spent(10, "console")
    customer.press()
    customer.edit(edit)
    observation = observe_with_served_key(customer.daemon.context, customer.target, None)
    action = SetKeyLimit(customer.served, KeyLimit(amount, "monthly", False))
    with nullcontext() if is_allowed else pytest.raises(InvariantViolationError):
        assert_invariants(observation.snapshot, action)


def test_a_payment_during_the_advance_arrives_with_the_remainder():
    customer = having_spent(10, "prepaid")
    customer.press()
    customer.change(key=KeySettings(limit=110.0, limit_reset="never"))
    customer.wait(1)
    assert customer.limit == 10
    customer.wait(5)
    assert customer.limit == 100


@pytest.mark.parametrize("kind", ["monthly", "prepaid", "console", "guardrail"])
def test_a_spent_advance_is_a_wait_and_no_spent_limit(kind):
    customer = having_spent(10, kind)
    customer.press()
    customer.account.deviations.spending_lag_seconds = 0
    customer.spend(3.5)
    assert list_reasons(customer.run(MINUTE)) == []
    customer.spend(0.5)
    report = customer.run(MINUTE)
    assert list_reasons(report) == [Reason.ADVANCE_SPENT]
    usage = compute_budget_usage(report.snapshot)
    assert (usage.is_exhausted, customer.ledger.limit_warning) == (False, None)
    assert usage.limit == (None if kind == "guardrail" else 50)
    customer.run()
    assert list_reasons(customer.run()) == []
    customer.spend(36)
    customer.run()
    assert list_reasons(customer.run()) == [Reason.LIMIT_SPENT]


@pytest.mark.parametrize("kind", ["console", "guardrail"])
@pytest.mark.parametrize("spent", [0, 10])
def test_a_listing_from_before_the_raise_shows_no_spent_limit(kind, spent):
    customer = having_spent(spent, kind)
    customer.press()
    customer.spend(customer.limit)
    customer.harness.clock.advance(6 * MINUTE)
    context = customer.daemon.context
    raising = resync(context, customer.harness.targets)
    snapshots = [report.snapshot for report in raising.reports]
    assert compute_budget_usages(snapshots, raising.account, customer.now) == {}
    customer.harness.clock.advance(MINUTE)
    assert compute_budget_usages(snapshots, list_account_keys(context, frozenset()), customer.now)

    # Another daemon has listed the keys at the same time.
    observation = observe_with_listing(context, customer.target, None, raising.account)
    reconcile(context, customer.target, observation=observation)
    assert not [
        event for _, event in customer.harness.trail.lines if event.name == "target.spending"
    ]
    assert customer.limit == (None if (kind, spent) == ("guardrail", 0) else 50 - spent)
    customer.run(after=APRIL + HOUR - customer.now)
    assert customer.limit == (None if kind == "guardrail" else 50)


@pytest.mark.parametrize("kind", ["guardrail", "default guardrail", "lifetime guardrail"])
def test_another_budget_removes_the_remainder(kind):
    customer = having_spent(10, kind)
    customer.press()
    customer.run()
    assert customer.limit == 40
    customer.budget = replace(customer.budget, amount=500.0)
    customer.run()
    assert customer.limit is None


@pytest.mark.parametrize("kind", ["console", "lifetime guardrail"])
@pytest.mark.parametrize("edit", [0, 20, 80])
def test_an_edit_of_the_advance_in_the_console_stays(kind, edit):
    customer = having_spent(10, kind)
    customer.press()
    customer.edit(edit)
    customer.wait(7)
    assert customer.limit == edit
    customer.run(31 * DAY)
    leaked = customer.served
    customer.press()
    assert customer.served != leaked


@pytest.mark.parametrize("kind", ["monthly", "console", "guardrail"])
def test_other_rotations_give_the_whole_limit(kind):
    customer = having_spent(10, kind)
    customer.rotate(compromised=True)
    customer.wait(2)
    assert customer.limit == (None if kind == "guardrail" else 50)
    customer = having_spent(10, kind)
    customer.press()
    customer.wait(7)
    customer.rotate()
    assert customer.limit == (None if kind == "guardrail" else 50)


@pytest.mark.parametrize("kind", ["console", "guardrail", "lifetime guardrail"])
def test_a_lower_limit_from_the_console_outlasts_the_remainder(kind):
    customer = having_spent(10, kind)
    customer.press()
    customer.run()
    customer.edit(15, limit_reset="monthly")
    customer.run()
    customer.press()
    customer.run()
    assert customer.limit == 5
    customer.run(after=APRIL + HOUR - customer.now)
    assert customer.limit == 15


@pytest.mark.parametrize("kind", ["console", "guardrail"])
@pytest.mark.parametrize(("edit", "left", "whole"), [(60, 30, 60), (45, 20, 50)])
def test_after_a_raise_in_the_console_a_press_gives_no_fresh_money(kind, edit, left, whole):
    customer = having_spent(10, kind)
    customer.press()
    customer.run()
    customer.edit(edit, limit_reset="monthly")
    customer.spend(20)
    customer.report()
    customer.run()
    customer.run()
    assert customer.limit == left
    customer.run(after=APRIL + HOUR - customer.now)
    assert customer.limit == (None if (kind, whole) == ("guardrail", 50) else whole)


def test_a_top_up_of_a_lifetime_remainder_defers_no_report():
    customer = having_spent(10, "lifetime guardrail")
    customer.press()
    customer.run()
    customer.edit(45)
    customer.run()
    customer.press()
    assert customer.limit == 4


@pytest.mark.parametrize(("kind", "runs"), [("monthly", 1), ("console", 2)])
def test_a_run_omits_no_other_figures(kind, runs):
    customer = having_spent(10, kind)
    customer.press()
    for _ in range(runs):
        customer.harness.clock.advance(6 * MINUTE)
        result = resync(customer.daemon.context, customer.harness.targets)
    snapshots = [report.snapshot for report in result.reports]
    (usage,) = compute_budget_usages(snapshots, result.account, customer.now).values()
    assert usage.limit == 50


def test_a_lifetime_limit_from_the_console_passes_on_its_remainder():
    customer = Customer("console")
    customer.edit(50, limit_reset=None)
    customer.spend(10)
    customer.wait(5)
    customer.press()
    customer.wait(7)
    assert (customer.limit, customer.limits_set()) == (40, 0)


def test_a_key_is_not_left_with_its_advance_if_a_recovery_cannot_read_the_budget():
    customer = having_spent(10, "guardrail")
    customer.daemon.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    customer.press()
    assert customer.limit == 4
    customer.harness.clock.advance(2 * MINUTE)
    budget, customer.budget = customer.budget, None
    customer.wait(1)
    customer.budget = budget
    customer.run()
    assert customer.limit is None


def test_a_leak_that_a_wrong_clock_has_dated_in_the_future_withholds_no_remainder():
    customer = having_spent(10)
    customer.press()
    snapshot = customer.run(MINUTE).snapshot
    earlier = replace(snapshot, now=snapshot.now - DAY, store_now=snapshot.store_now - DAY)
    assert (is_settling(snapshot), is_settling(replace(earlier, listing=None))) == (True, False)


def test_keys_share_a_budget_that_could_not_be_read_for_the_report():
    customer = having_spent(45, "guardrail")
    customer.daemon.faults.choose = nth("openrouter.policy_assignment", 1, Kind.ERROR)
    customer.press()
    assert (customer.list_working_keys(), customer.limit) == ([customer.served], None)
    customer.spend(5)
    customer.run()
    assert customer.limit == 5


def list_calls_of_a_press(kind):
    """Return the numbers and names of the calls, up to the one that sets the remainder."""
    customer = having_spent(10, kind)
    calls = customer.daemon.faults.calls
    calls.clear()
    customer.press()
    customer.wait(6)
    assert "openrouter.limit" in calls
    return list(enumerate(calls, 1))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["monthly", "prepaid", "console", "guardrail"])
@pytest.mark.parametrize("fault", [Kind.DIE_BEFORE, Kind.DIE_AFTER, Kind.ERROR, Kind.UNSETTLED])
def test_after_a_fault_at_any_call_one_key_works_and_has_the_remainder_in_ten_minutes(
    kind, fault, sample
):
    calls = list_calls_of_a_press(kind)
    budget_read = next((case for case in calls if case[1] == "openrouter.policy_assignment"), None)
    for number, call in sample(calls, one_in=4, always=lambda case: case[1] in WRITES):
        customer = having_spent(10, kind)
        customer.spend(2.5)
        leaked = customer.served
        faults = customer.daemon.faults
        faults.plan = {len(faults.calls) + number: fault}
        customer.press()
        customer.wait(9)
        assert faults.hit == [(call, fault)]
        assert customer.list_working_keys() == [customer.served] != [leaked], (number, call)
        # The previous test shows that the keys then share the budget.
        is_unread = (number, call) == budget_read and fault in (Kind.ERROR, Kind.UNSETTLED)
        assert customer.limit == (None if is_unread else 37.5), (number, call)
