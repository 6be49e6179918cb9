"""The rule for unmanaged keys with a fault at each call, a second daemon, and many keys."""

from __future__ import annotations

import itertools
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from math import inf

import pytest

from rotator.core.keys.model import NewKeySpec, SpendCounters, get_limit_period_end
from rotator.core.spending.key_rule import KeyRule
from rotator.core.spending.rule_alerts import check_rule
from rotator.engine.key_rule.change import keep_disabled
from rotator.engine.key_rule.enforcer import RuleEnforcer
from rotator.engine.rate_limiter import RateLimiter, WritePriority
from rotator.engine.storage.key_records import may_enable_later, read_records
from rotator.errors import TransientError
from tests.support.fakes.faults import Kind, ProcessDeath
from tests.support.tiers import FULL
from tests.unit.engine.harness import PATH, EngineHarness, Process
from tests.unit.engine.invariants import FIELD

RULE = KeyRule(50.0, "daily", disables=True)


class Account:
    """A target's key and an unmanaged key, which have both spent more than the default limit."""

    def __init__(self) -> None:
        self.harness = harness = EngineHarness()
        self.clock = harness.clock
        self.keys = harness.account
        # The harness's checker forbids every change of a key that no target has.
        self.keys.on_make = self.keys.on_disable = self.keys.on_enable = lambda _: None
        harness.checker.before_call = lambda *_: None
        harness.checker.check = harness.late.after_each = lambda: None
        self.first, self.second, self.operator = (Process(harness, name) for name in "abc")
        self.key = self.keys.make(NewKeySpec("unmanaged")).key.hash
        owned = self.keys.make(NewKeySpec("owned"))
        harness.vault.put(PATH, {FIELD: owned.secret.reveal()})
        self.owned = self.keys.change(owned.key.hash, credits=SpendCounters(60, 60, 60, 60))
        self.rule = RULE
        self.is_revoked = False
        self.enabled_after_revocation = []
        self.begin_day(spent=60)

    @property
    def state(self) -> tuple[float | None, bool]:
        key = self.keys.keys[self.key]
        return key.limit, key.disabled

    def begin_day(self, spent: float) -> None:
        now = self.clock.now()
        self.clock.advance(get_limit_period_end("daily", now) - now + timedelta(hours=1))
        self.keys.change(self.key, credits=SpendCounters(60, spent, 60, 60), limit_remaining=None)

    def run(self, process: Process, *, is_resync: bool = False):
        try:
            enforcer = RuleEnforcer(process.context, lambda: self.rule)
            return enforcer.run(dict(self.keys.keys), is_resync=is_resync)
        except ProcessDeath:
            return process.boot()

    def revoke(self) -> None:
        """Revoke the key as the commands do. After their failure, the rule must still not undo that."""
        key = self.keys.set_disabled(self.key, True)
        with suppress(TransientError):
            if may_enable_later(self.operator.context, key, has_rule=True):
                keep_disabled(self.operator.context, self.key)
            self.keys.on_enable = self.enabled_after_revocation.append
        self.is_revoked = True

    def converge(self, limit: float | None, *, disabled: bool) -> None:
        for _ in range(4):
            self.run(self.first)
            self.clock.advance(timedelta(minutes=25))
        owned = self.keys.keys[self.owned.hash]
        assert (owned.limit, owned.disabled) == (None, False)
        assert self.state[1] if self.is_revoked else self.state == (limit, disabled)

    def live(self) -> None:
        self.converge(50, disabled=True)
        self.begin_day(spent=0)
        self.converge(50, disabled=False)
        self.rule = replace(RULE, limit=70.0)
        self.converge(70, disabled=False)
        self.rule = KeyRule()
        self.converge(None, disabled=False)

    def interleave(self, number: int, *, second_daemon: bool, revocation: bool) -> None:
        """Let others act just before the first daemon's call with this number takes effect."""
        faults = self.first.faults
        pending = [number]

        def act() -> None:
            pending.clear()
            if second_daemon:
                self.run(self.second)
            if revocation:
                self.revoke()

        def intercept(_service, _name, _is_write, effect):
            if pending and len(faults.calls) >= number:
                act()
            return effect()

        faults.intercept = intercept


def count_calls() -> int:
    account = Account()
    account.live()
    return len(account.first.faults.calls)


@pytest.mark.parametrize("second_daemon", [False, True])
@pytest.mark.parametrize("revocation", [False, True])
def test_the_rule_survives_each_fault_at_each_call(sample, second_daemon, revocation) -> None:
    cases = list(itertools.product(range(1, count_calls() + 1), [None, *Kind]))
    for number, kind in sample(cases, one_in=53):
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
    for number in range(1, count_calls() + 1):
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


def test_a_key_that_cannot_be_enabled_is_reported() -> None:
    account = Account()
    account.converge(50, disabled=True)
    account.begin_day(spent=0)
    account.first.faults.choose = lambda service, *_: (
        Kind.ERROR if service == "openrouter" else None
    )
    report = account.run(account.first)
    problems = check_rule(report.keys, report.records, report.error, account.first.clock.now())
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
