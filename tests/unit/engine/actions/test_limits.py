"""A target's spending stays within its limit across rotations, resets and crashes."""

from copy import replace
from datetime import datetime, timedelta

import pytest

from rotator.core.keys.model import get_limit_period_start
from rotator.core.model.actions import NeedKeyListing
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings, OverLimitAction, RotationPolicy
from rotator.engine.observation import key_watch
from rotator.engine.observation.observe import observe, satisfy_needs
from rotator.engine.reconcile import reconcile
from tests.support.engine.harness import EngineHarness, target
from tests.support.engine.spending_targets import INEXACT_FOR, PER_HOUR, TARGETS, WANTS
from tests.support.engine.year import Daemon, Year
from tests.support.fakes.faults import Kind
from tests.support.tiers import FULL

DAYS = 365 if FULL else 34


def max_overspend(year: Year) -> float:
    """Return the largest amount by which any target exceeded its limit in any period."""
    return max(
        spent - (target.key.limit or 0.0)
        for target in TARGETS
        for spent in year.windows(target).values()
    )


@pytest.mark.slow
def test_a_target_can_spend_its_limit_and_barely_more_despite_rotations_and_crashes() -> None:
    year = Year(TARGETS, WANTS, crash_rate=0.006, seed=5)
    year.run_until(year.now + timedelta(days=DAYS), rotate=0.03)
    bound = PER_HOUR * ((year.longest_poll_gap + INEXACT_FOR) / timedelta(hours=1))
    assert 0 < max_overspend(year) <= bound
    assert {"openrouter.limit", "openrouter.delete", "openrouter.create"} <= set(year.crashes)
    for configured_target in TARGETS:  # each target can also spend its full limit
        full = [spent for _, spent in sorted(year.windows(configured_target).items())][1:-1]
        if "busy" in configured_target.name:
            assert all(spent >= (configured_target.key.limit or 0.0) - bound for spent in full)


@pytest.mark.slow
def test_without_limit_corrections_rotations_let_a_target_overspend(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Shows that the previous test can fail."""
    monkeypatch.setattr(key_watch, "_needs_reconcile", lambda *_: False)
    year = Year(TARGETS, WANTS)
    year.run_until(year.now + timedelta(days=6), rotate=0.03)
    assert max_overspend(year) > 5 * PER_HOUR


def test_spending_just_before_a_create_is_deducted_at_the_next_listing() -> None:
    """No lookup can see that spending in time, so the new key starts with the full limit."""
    lifetime_target = next(target for target in TARGETS if target.name == "life-busy")
    year = Year((lifetime_target,), {lifetime_target.name: 0.0})
    year.run_until(year.now + timedelta(hours=2))
    first = year.harness.served_hash(lifetime_target.secret.path)
    assert first is not None

    def spend(_service: str, name: str, _acts: bool) -> None:
        if name == "create":
            year.account.spend(first, 500.0)

    year.daemon.faults.choose = spend
    year.run_until(year.now + timedelta(hours=1), rotate=1.0)
    second = year.harness.served_hash(lifetime_target.secret.path)
    assert second not in (None, first)
    assert year.account._keys[second].limit == 500.0
    year.run_until(year.now + timedelta(hours=1))
    assert year.account._keys[second].limit == 0.0


@pytest.mark.full
def test_limits_are_changed_as_rarely_as_the_performance_page_states() -> None:
    monthly = KeySettings(limit=300.0, limit_reset="monthly")
    targets = tuple(
        target(f"t{index}", path=f"secret/t{index}", policy=RotationPolicy(), key=monthly)
        for index in range(5)
    )
    year = Year(
        targets,
        {configured_target.name: 0.1 for configured_target in targets} | {"t1": 0.8},
        seed=5,
    )
    year.run_until(year.now + timedelta(days=62))
    assert year.limits_set() / len(targets) / 2 <= 0.2


def test_only_the_key_listing_is_polled_while_no_target_nears_its_limit() -> None:
    year = Year(TARGETS, dict.fromkeys(WANTS, 0.1))
    year.run_until(year.now + timedelta(hours=3))
    year.daemon.faults.calls.clear()
    year.run_until(year.now + timedelta(hours=5))
    assert set(year.daemon.faults.calls) == {"openrouter.list"}


@pytest.mark.slow
def test_a_rejected_limit_update_does_not_block_rotations() -> None:
    year = Year(TARGETS[:1], WANTS)
    year.run_until(year.now + timedelta(hours=1))
    year.daemon.faults.choose = lambda _, name, __: Kind.REFUSED if name == "limit" else None
    lower = replace(TARGETS[0], key=replace(TARGETS[0].key, limit=5.0))
    year.configure(lower)
    first = year.harness.served_hash(lower.secret.path)
    year.run_until(year.now + timedelta(days=6))
    ledger = year.harness.ledger(lower.name)
    assert ledger is not None
    assert year.harness.served_hash(lower.secret.path) != first, "its key is rotated"
    assert len(ledger.retiring) <= 1
    tried = year.daemon.faults.calls.count("openrouter.limit")
    assert 24 < tried < 150, "about once an hour"
    assert ledger.failure is None or ledger.failure.reason is Reason.LIMIT_NOT_SET


@pytest.mark.slow
@pytest.mark.full
def test_a_key_over_its_limit_is_disabled_within_one_poll_and_enabled_after_the_reset() -> None:
    """The key is never disabled otherwise, despite stale counters around a reset and crashes."""
    targets = tuple(
        replace(target, key=replace(target.key, over_limit=OverLimitAction.DISABLE))
        for target in TARGETS
    )
    year = Year(targets, WANTS, crash_rate=0.005)
    since: dict[str, datetime] = {}
    was_off: set[str] = set()
    waits: dict[bool, list[timedelta]] = {True: [], False: []}

    def looked() -> None:
        for configured_target in targets:
            served = year.harness.served_hash(configured_target.secret.path)
            period_start = get_limit_period_start(
                configured_target.key.resolve_limit_reset(None), year.now
            )
            spent = year.windows(configured_target).get(period_start, 0.0)
            over = spent >= (configured_target.key.limit or 0.0) - 1e-9
            off = served is not None and year.account._keys[served].disabled
            assert over or not off or configured_target.name in was_off, (
                f"{configured_target.name} is off for no reason"
            )
            (was_off.add if off else was_off.discard)(configured_target.name)
            if off is over:
                since.pop(configured_target.name, None)
                continue
            wrong_since = since.setdefault(configured_target.name, year.now)
            waits[off].append(year.now - wrong_since)

    year.on_poll = looked
    year.run_until(year.now + timedelta(days=DAYS), rotate=0.01)
    assert max(waits[True], default=timedelta()) <= year.longest_poll_gap, "on again"
    assert max(waits[False], default=timedelta()) <= year.longest_poll_gap + INEXACT_FOR, "off"
    states = {event.reason for _, event in year.harness.trail.lines if event.name == "key.disable"}
    assert Reason.OVER_LIMIT in states


def test_a_limit_is_not_corrected_from_outdated_settings() -> None:
    harness = EngineHarness()
    harness.run()
    old, served = harness.targets[0], harness.served_hash()
    assert served is not None
    raised = replace(old, key=replace(old.key, limit=100.0))
    # This changes the configuration, but not what the process has loaded.
    harness.targets = (raised,)
    harness.account.change(served, limit=100.0)
    observation = observe(harness.context, old)
    satisfy_needs(harness.context, observation, (NeedKeyListing(),))
    before = len(harness.faults.calls)
    reconcile(harness.context, old, observation=observation)
    assert "openrouter.limit" not in harness.faults.calls[before:]
    assert harness.account.keys[served].limit == 100.0


def test_two_rotators_with_different_limits_do_not_keep_overwriting_each_other() -> None:
    """An old server was never shut down. The higher limit wins, and operators are notified."""
    year = Year(TARGETS[:1], {TARGETS[0].name: 0.1})
    year.run_until(year.now + timedelta(hours=1))
    harness, name = year.harness, TARGETS[0].name
    served = harness.served_hash(TARGETS[0].secret.path)
    assert served is not None
    servers = [
        (
            replace(server_context, refresh_target=lambda target: target),
            replace(TARGETS[0], key=KeySettings(limit=limit, limit_reset="daily")),
        )
        for server_context, limit in (
            (year.daemon.context, 50.0),
            (Daemon(harness, "rival").context, 80.0),
        )
    ]
    before = year.limits_set()
    for _ in range(60):
        for context, configured_target in servers:
            harness.clock.advance(timedelta(seconds=30))
            observation = observe(context, configured_target)
            satisfy_needs(context, observation, (NeedKeyListing(),))
            reconcile(context, configured_target, observation=observation)
    assert year.account._keys[served].limit == 80.0
    assert year.limits_set() - before <= 8
    ledger = harness.ledger(name)
    assert ledger is not None
    assert ledger.failure is not None
    assert "another rotator" in ledger.failure.detail


@pytest.mark.slow
def test_a_daily_limit_that_two_keys_have_exhausted_resets_at_midnight() -> None:
    """Nothing else triggers a reconcile, because a rejected application spends nothing."""
    year = Year(TARGETS[:1], WANTS)
    refused: list[datetime] = []
    year.on_rejection = lambda _: refused.append(year.now)
    year.run_until(year.now + timedelta(days=20), rotate=0.05)
    assert any(timestamp.hour > 12 for timestamp in refused), "its limit is spent by noon"
    assert not [
        timestamp for timestamp in refused if timestamp.hour == 0 and 10 <= timestamp.minute < 30
    ]


@pytest.mark.parametrize("leaked", [False, True])
def test_a_limit_that_two_keys_have_exhausted_is_not_restored_by_a_third_key(
    *, leaked: bool
) -> None:
    monthly = next(target for target in TARGETS if target.name == "monthly-calm")
    year = Year((monthly,), {monthly.name: 0.0})

    def served() -> str:
        return year.harness.served_hash(monthly.secret.path) or ""

    year.run_until(year.now + timedelta(hours=2))
    year.account.spend(served(), 200.0)
    reconcile(year.daemon.context, monthly, request=OperatorRequest())
    year.account.spend(second := served(), 110.0)
    year.daemon.boot()
    year.run_until(year.now + timedelta(hours=2))
    assert year.account._keys[second].limit == 110.0
    year.daemon.boot()  # like a command, which has not listed the keys
    reconcile(year.daemon.context, monthly, request=OperatorRequest(compromised=leaked))
    assert served() != second
    assert year.account._keys[served()].limit == 0.0


def test_a_key_that_was_stopped_at_a_limit_of_zero_gets_its_limit_back_after_the_reset() -> None:
    daily = TARGETS[0]
    year = Year((daily,), {daily.name: 0.0})
    year.run_until(year.now + timedelta(hours=1))
    year.account.spend(year.harness.served_hash(daily.secret.path) or "", 20.0)
    year.run_until(year.now + timedelta(hours=1))
    reconcile(year.daemon.context, daily, request=OperatorRequest())
    served = year.account._keys[year.harness.served_hash(daily.secret.path) or ""]
    year.run_until(year.now + timedelta(hours=8))
    assert served.limit == 0.0
    year.run_until(get_limit_period_start("daily", year.now) + timedelta(days=1, minutes=10))
    assert served.limit == 20.0
