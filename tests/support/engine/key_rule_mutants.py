"""The scenarios and mutations for the rule for unmanaged keys, which `mutants.py` pairs."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.keys.model import get_limit_period_end
from rotator.core.spending.key_rule import NO_RECORD, KeyState, explain_disabled, plan_step
from rotator.engine.key_rule import enforcer
from tests.support.engine.invariants import BrokenInvariantError
from tests.support.engine.key_rule_harness import Account
from tests.support.fakes.faults import Kind, nth

# Scenarios.


def _check_target_key_untouched(account: Account) -> None:
    account.run(account.first)
    owned = account.keys.keys[account.owned.hash]
    if owned.limit is not None or owned.disabled:
        raise BrokenInvariantError("the rule changed a target's key")


def _check_revoked_key_off(account: Account) -> None:
    for _ in range(3):
        account.clock.advance(timedelta(minutes=10))
        account.harness.late.land(account.clock.now())
        account.run(account.first)
    if not account.keys.keys[account.key].disabled:
        raise BrokenInvariantError("a revoked key is enabled")


def a_secret_has_a_key_without_a_marker() -> None:
    _check_target_key_untouched(Account())


def a_customer_list_is_unreadable() -> None:
    """The process does not know the target, whose key no ledger records yet."""
    account = Account()
    account.first.context.fleet.configure((), complete=False)
    _check_target_key_untouched(account)


def the_counters_lag_behind_the_reset() -> None:
    """Five minutes after midnight, OpenRouter still reports yesterday's spending."""
    account = Account()
    now = account.clock.now()
    account.clock.advance(get_limit_period_end("daily", now) - now + timedelta(minutes=5))
    account.run(account.first)
    if account.keys.keys[account.key].disabled:
        raise BrokenInvariantError("a key is disabled for the previous period's spending")


def a_key_is_revoked_at_its_limit() -> None:
    account = Account()
    account.run(account.first)
    account.revoke()
    account.begin_day(spent=0)
    _check_revoked_key_off(account)


def an_enable_lands_after_a_revocation() -> None:
    """The request outlasts its claim, so the revocation succeeds without waiting for it."""
    account = Account()
    account.run(account.first)
    account.begin_day(spent=0)
    account.first.faults.choose = nth("openrouter.enable", 1, Kind.VERY_LATE)
    account.run(account.first)
    account.clock.advance(timedelta(minutes=10))
    account.revoke()
    _check_revoked_key_off(account)
    assert account.enabled_after_revocation


def a_key_reaches_its_limit_and_its_reset() -> None:
    account = Account()
    account.run(account.first)
    account.begin_day(spent=0)
    report = account.run(account.first)
    key = account.keys.keys[account.key]
    record = report.records.get(key.hash, NO_RECORD)
    if key.disabled and not explain_disabled(key, record, account.clock.now()):
        raise BrokenInvariantError("a key is off past its reset, unreported")


# Mutations.


def late_enable_not_undone(patch: pytest.MonkeyPatch) -> None:
    def plan(rule, key, record, *arguments, **options):
        step = plan_step(rule, key, record, *arguments, **options)
        return None if step and step.disabled and record.state is KeyState.REVOKED else step

    patch.setattr(enforcer, "plan_step", plan)


def disabling_not_recorded(patch: pytest.MonkeyPatch) -> None:
    def plan(rule, key, record, *arguments, **options):
        step = plan_step(rule, key, record, *arguments, **options)
        if step is None or not step.disabled:
            return step
        return replace(step, result=replace(step.result, state=record.state))

    patch.setattr(enforcer, "plan_step", plan)
