"""The rule for unmanaged keys with a fault at each call, a second daemon, and many keys."""

import itertools
from copy import replace
from datetime import timedelta
from math import inf

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.core.spending.key_rule import KeyRule
from rotator.core.spending.rule_alerts import check_rule
from rotator.engine.key_rule.enforcer import RuleEnforcer
from rotator.engine.rate_limiter import RateLimiter, WritePriority
from rotator.engine.storage.key_records import read_records
from tests.support.engine.faults import changes_a_key
from tests.support.engine.key_rule_harness import RULE, Account
from tests.support.fakes.faults import Kind, nth
from tests.support.tiers import FULL


def list_calls() -> list[tuple[int, str]]:
    account = Account()
    account.live()
    return list(enumerate(account.first.faults.calls, start=1))


@pytest.mark.parametrize("second_daemon", [False, True])
@pytest.mark.parametrize("revocation", [False, True])
def test_the_rule_survives_each_fault_at_each_call(sample, second_daemon, revocation) -> None:
    cases = itertools.product(list_calls(), [None, *Kind])
    for (number, _), kind in sample(cases, one_in=53, always=lambda case: changes_a_key(case[0])):
        account = Account()
        account.first.faults.plan[number] = kind
        account.interleave(number, second_daemon=second_daemon, revocation=revocation)
        try:
            account.live()
            # A request that outlasts its claim cannot be stopped, only undone.
            assert kind in (Kind.SLOW, Kind.VERY_LATE) or not account.enabled_after_revocation
        except AssertionError as error:
            error.add_note(f"{kind} at call {number}: {account.first.faults.hit}")
            raise


@pytest.mark.slow
def test_a_revocation_at_any_call_is_never_undone() -> None:
    for number, _ in list_calls():
        account = Account()
        account.interleave(number, second_daemon=False, revocation=True)
        account.live()
        assert not account.enabled_after_revocation, number


def test_a_key_in_an_unlisted_workspace_is_enabled_and_a_deleted_key_is_forgotten() -> None:
    account = Account()
    context = account.first.context
    account.converge(50, disabled=True)
    account.begin_day(spent=0)
    RuleEnforcer(context, lambda: RULE).run({}, is_resync=True)
    assert account.state == (50, False)
    other = account.keys.make(NewKeySpec("other")).key.hash
    del account.keys.keys[account.key]
    account.run(account.first)
    account.run(account.first, is_resync=True)
    assert read_records(context).keys() == {other}


def test_a_listed_key_is_not_forgotten_because_one_lookup_misses_it() -> None:
    account = Account()
    account.converge(50, disabled=True)
    account.begin_day(spent=0)
    listing = dict(account.keys.keys)
    del account.keys.keys[account.key]
    RuleEnforcer(account.first.context, lambda: RULE).run(listing)
    account.keys.keys.update(listing)
    account.converge(50, disabled=False)


def test_a_disable_that_outlasts_its_claim_and_its_reason_is_reported() -> None:
    account = Account()
    account.first.faults.choose = nth("openrouter.disable", 1, Kind.VERY_LATE)
    account.run(account.first)
    account.rule = replace(RULE, disables=False)
    for _ in range(2):
        account.clock.advance(timedelta(minutes=10))
        account.harness.late.land(account.clock.now())
        report = account.run(account.second)
    (problem,) = check_rule(report.keys, report.records, report.error, account.clock.now())
    assert f"keys enable {account.key[:12]}" in problem.text


def test_a_key_that_cannot_be_enabled_is_reported() -> None:
    account = Account()
    account.converge(50, disabled=True)
    account.begin_day(spent=0)
    account.first.faults.choose = lambda service, *_: (
        Kind.ERROR if service == "openrouter" else None
    )
    report = account.run(account.first)
    problems = check_rule(report.keys, report.records, report.error, account.clock.now())
    texts = [problem.text for problem in problems if problem.alert]
    assert any(account.key[:12] in text and "still disabled" in text for text in texts)


def make_many_keys(kind: Kind, call: str, *, after: int = 0) -> Account:
    """Return an account with ten more keys, in which a call fails after `after` successes."""
    account = Account()
    account.rule = KeyRule(100.0, "daily")
    for number in range(10):
        account.keys.make(NewKeySpec(f"key {number}"))
    faults = account.first.faults
    faults.choose = lambda service, name, _: (
        kind if f"{service}.{name}" == call and faults.calls.count(call) > after else None
    )
    return account


@pytest.mark.parametrize(
    ("kind", "call", "attempts"),
    [
        (Kind.ERROR, "openrouter.get", 3),
        (Kind.ERROR, "openrouter.limit", 3),
        (Kind.NO_EFFECT_LOST, "openrouter.limit", 3),
        (Kind.UNAUTHORISED, "openrouter.limit", 1),
        (Kind.ERROR, "vault.write_ledger", 1),
    ],
)
def test_an_outage_ends_the_pass(kind, call, attempts) -> None:
    account = make_many_keys(kind, call)
    report = account.run(account.first)
    assert (len(account.first.faults.hit), bool(report.error)) == (attempts, True)


@pytest.mark.parametrize("call", ["openrouter.get", "openrouter.limit"])
@pytest.mark.parametrize(("seconds", "patience"), [(30, 120), (300, 300), (inf, 600)])
def test_a_rate_limit_that_never_ends_is_reported(call, seconds, patience) -> None:
    account = make_many_keys(Kind.LIMITED, call)
    started_at = account.clock.monotonic()
    enforcer = RuleEnforcer(account.first.context, lambda: account.rule)
    report = enforcer.run(dict(account.keys.keys), seconds=seconds)
    assert report.error
    assert patience - 10 <= account.clock.monotonic() - started_at <= patience


def test_a_rate_limit_at_the_end_of_a_pass_leaves_the_keys_to_the_next_one() -> None:
    account = make_many_keys(Kind.LIMITED, "openrouter.limit", after=2)
    started_at = account.clock.monotonic()
    enforcer = RuleEnforcer(account.first.context, lambda: account.rule)
    report = enforcer.run(dict(account.keys.keys), seconds=30)
    assert (len(report.steps), bool(report.pending), report.error) == (2, True, "")
    assert account.clock.monotonic() - started_at <= 30


def test_a_request_to_stop_ends_the_wait_for_a_rate_limit() -> None:
    account = make_many_keys(Kind.LIMITED, "openrouter.limit")
    stop_at = account.clock.monotonic() + 2
    context = replace(
        account.first.context, is_stopping=lambda: account.clock.monotonic() >= stop_at
    )
    RuleEnforcer(context, lambda: account.rule).run(dict(account.keys.keys))
    assert account.clock.monotonic() <= stop_at + 1


def test_daemons_with_different_rules_change_a_limit_at_most_hourly() -> None:
    account = Account()
    changes = 0
    for minute in range(50):
        account.rule = KeyRule(100.0 + minute % 2, "daily")
        changes += len(account.run(account.first).steps)
        account.clock.advance(timedelta(minutes=1))
    assert changes == 1


def test_capping_many_keys_leaves_time_and_quota_for_urgent_work() -> None:
    count = 10_000 if FULL else 100
    account = Account()
    clock = account.clock
    account.rule = KeyRule(100.0, "daily")
    for number in range(count - 1):
        account.keys.make(NewKeySpec(f"key {number}"))
    limiter = RateLimiter(clock, 30, writes_per_day=count)
    context = account.first.context = replace(account.first.context, rate_limiter=limiter)
    RuleEnforcer(context, lambda: account.rule).run(dict(account.keys.keys), seconds=30)

    started_at = clock.monotonic()
    limiter.acquire(WritePriority.URGENT)
    limiter.acquire(WritePriority.SIGN_UP)
    assert clock.monotonic() == started_at

    assert "writes_per_day" in account.run(account.first).error
    assert len(account.keys.limited_at) == 0.9 * count - 2
    limiter.acquire(WritePriority.SIGN_UP)
    account.begin_day(spent=0)
    assert account.run(account.first).pending == 0
    assert len(account.keys.limited_at) == count
