"""While OpenRouter rejects every new key, one target retries on behalf of all."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.model.backoff import RejectionStreak
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.reconcile import reconcile
from rotator.engine.resync import resync
from tests.support.engine.harness import EngineHarness, target
from tests.support.fakes.clock import START
from tests.support.fakes.faults import Kind

NAMES = "abcde"


@pytest.fixture
def harness():
    """Return targets whose first create was rejected, and whose retries are all due."""
    harness = EngineHarness(targets=tuple(target(name, path=f"secret/{name}") for name in NAMES))

    for name in NAMES:
        harness.vault.put(f"secret/{name}", {"OTHER": "stays"})

    def reject_creates(_service, call, _acts):
        if call != "create":
            return None
        harness.clock.sleep(0.01)
        return Kind.FORBIDDEN

    harness.faults.choose = reject_creates
    harness.process.context = replace(harness.context, rate_limiter=RateLimiter(harness.clock, 60))
    resync(harness.context, harness.targets)
    assert len(harness.faults.hit) == len(NAMES)
    harness.faults.hit.clear()
    harness.clock.advance(timedelta(minutes=1))
    return harness


def test_a_rejection_stops_the_targets_that_were_observed_before_it(harness):
    resync(harness.context, harness.targets)
    assert len(harness.faults.hit) == 1


def test_a_rejection_stops_a_retry_that_is_waiting_for_a_write_permit(harness):
    first, second, *_ = harness.targets
    limiter = harness.context.rate_limiter
    limiter.acquire()
    limiter.add_awaited(second.name)

    def overtake():
        harness.clock.on_advance = lambda: None
        reconcile(harness.context, second)

    harness.clock.on_advance = overtake
    report = reconcile(harness.context, first)
    assert len(harness.faults.hit) == 1
    assert report.wake_at > harness.clock.now()


def test_scheduled_runs_let_the_targets_take_turns(harness):
    """The rejection may be permanent for one target, and over for another."""
    for _ in NAMES:
        harness.clock.advance(timedelta(minutes=15))
        harness.process.boot()
        reports = resync(harness.context, harness.targets).reports
    assert [report.ledger.failure.count for report in reports] == [2] * len(NAMES)


def test_each_target_is_sometimes_the_first_to_retry():
    streaks = (RejectionStreak(START, START + timedelta(minutes=number)) for number in range(50))
    assert {min(NAMES, key=streak.compute_retry_time) for streak in streaks} == set(NAMES)


def test_a_clock_that_was_set_back_ends_the_shared_backoff(harness):
    limiter = harness.context.rate_limiter
    limiter.record_create_rejection("no")
    assert limiter.create_backoff_until("no", "a") > harness.clock.now()
    harness.clock.now = lambda: START
    assert limiter.create_backoff_until("no", "a") is None
