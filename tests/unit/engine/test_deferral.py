"""Work that is deferred by the write queue, a 429 pause or a shutdown does not count as failed."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.target import KeySettings
from rotator.engine import reconcile
from rotator.engine.rate_limiter import RateLimiter
from tests.support.engine.harness import PATH, EngineHarness, target
from tests.support.fakes.faults import Kind, nth


def test_a_target_that_waits_for_a_pause_to_end_has_not_failed() -> None:
    harness = EngineHarness()
    harness.run()
    first = harness.served_hash()
    harness.clock.advance(timedelta(hours=13))
    harness.context.rate_limiter.throttle(3600)
    report = harness.run()
    assert report.failure is None
    assert report.deferral_reason.startswith("OpenRouter is rate limiting requests (HTTP 429)")
    assert report.deferral_reason.endswith("The pause ends at 02:00:00 UTC")
    assert harness.served_hash() == first
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.failure is None
    assert ledger.claim is None
    assert report.wake_at is not None
    harness.clock.advance(report.wake_at - harness.clock.now())
    harness.run()
    assert harness.served_hash() != first


def test_a_key_that_is_about_to_expire_is_rotated_despite_a_long_pause() -> None:
    harness = EngineHarness(targets=(target(key=KeySettings(expires_in=timedelta(hours=18))),))
    harness.run()
    first = harness.served_hash()
    harness.clock.advance(timedelta(hours=12))
    harness.context.rate_limiter.throttle(86_400)
    report = harness.run()
    assert report.deferral_reason
    assert report.wake_at == report.finished_at + timedelta(minutes=36), (
        "a tenth of what the key has left"
    )
    harness.clock.advance(timedelta(hours=3))
    harness.run()
    assert harness.served_hash() != first, "what is about to expire is tried in a pause, too"


def test_a_stop_before_the_claim_is_no_failure() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=13))
    first = harness.served_hash()
    harness.process.context = replace(harness.context, is_stopping=lambda: True)
    report = harness.run()
    assert report.failure is None
    assert harness.served_hash() == first
    assert not harness.trail.unsettled()


def test_a_stop_while_waiting_for_a_write_permit_is_no_failure() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=13))
    first, stops_at = harness.served_hash(), harness.clock.now() + timedelta(seconds=2)
    limiter = RateLimiter(harness.clock, 6000, stopping=lambda: harness.clock.now() >= stops_at)
    limiter.throttle(10)
    harness.process.context = replace(harness.context, rate_limiter=limiter)
    report = harness.run()
    assert report.failure is None
    assert harness.clock.now() < stops_at + timedelta(seconds=1), "it stops at once"
    assert harness.served_hash() == first
    ledger = harness.ledger()
    assert ledger is not None
    assert (ledger.claim, ledger.failure) == (None, None)


def test_a_target_that_exceeds_the_plans_per_reconcile_continues_a_second_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=13))
    first = harness.served_hash()
    monkeypatch.setattr(reconcile, "_MAX_PLANS_PER_RECONCILE", 1)
    report = harness.run()
    assert harness.served_hash() != first
    assert report.failure is None
    assert report.wake_at == harness.clock.now() + timedelta(seconds=1)


def test_a_claim_starts_when_the_write_permit_is_granted_and_not_when_it_is_requested() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=13))
    harness.process.context = replace(harness.context, rate_limiter=RateLimiter(harness.clock, 6))
    harness.context.rate_limiter.acquire()
    queued = harness.clock.now()
    harness.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)
    harness.run()
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is not None
    assert ledger.claim.started_at == harness.clock.now() == queued + timedelta(seconds=10)


def test_enabling_a_served_key_bypasses_the_write_queue() -> None:
    harness = EngineHarness()
    harness.run()
    old, data = harness.served_hash() or "", harness.vault.current(PATH) or {}
    harness.clock.advance(timedelta(hours=13))
    harness.run()
    harness.clock.advance(timedelta(hours=1, minutes=1))
    harness.run()
    assert harness.account.keys[old].disabled
    harness.exempt_keys.add(old)
    harness.vault.put(PATH, data)  # an operator pastes its value back
    harness.process.context = replace(harness.context, rate_limiter=RateLimiter(harness.clock, 1))
    harness.context.rate_limiter.acquire()
    pasted = harness.clock.now()
    harness.run()
    assert harness.account.accepts(old)
    assert harness.clock.now() == pasted
