"""Work that is deferred by the write queue, a 429 pause or a shutdown does not count as failed."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.target import KeySettings
from rotator.engine import reconcile
from rotator.engine.rate_limiter import RateLimiter
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import PATH, Lab, target


def test_a_target_that_waits_for_a_pause_to_end_has_not_failed() -> None:
    lab = Lab()
    lab.run()
    first = lab.served_hash()
    lab.clock.advance(timedelta(hours=13))
    lab.context.rate_limiter.throttle(3600)
    report = lab.run()
    assert report.failure is None
    assert report.deferral_reason.startswith("OpenRouter is rate limiting requests (HTTP 429)")
    assert report.deferral_reason.endswith("The pause ends at 02:00:00 UTC")
    assert lab.served_hash() == first
    book = lab.ledger()
    assert book is not None
    assert book.failure is None
    assert book.claim is None
    assert report.wake_at is not None
    lab.clock.advance(report.wake_at - lab.clock.now())
    lab.run()
    assert lab.served_hash() != first


def test_a_key_that_is_about_to_expire_is_rotated_despite_a_long_pause() -> None:
    lab = Lab(targets=(target(key=KeySettings(expires_in=timedelta(hours=18))),))
    lab.run()
    first = lab.served_hash()
    lab.clock.advance(timedelta(hours=12))
    lab.context.rate_limiter.throttle(86_400)
    report = lab.run()
    assert report.deferral_reason
    assert report.wake_at == report.finished_at + timedelta(minutes=36), (
        "a tenth of what the key has left"
    )
    lab.clock.advance(timedelta(hours=3))
    lab.run()
    assert lab.served_hash() != first, "what is about to expire is tried in a pause, too"


def test_a_stop_before_the_claim_is_no_failure() -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=13))
    first = lab.served_hash()
    lab.process.context = replace(lab.context, is_stopping=lambda: True)
    report = lab.run()
    assert report.failure is None
    assert lab.served_hash() == first
    assert not lab.trail.unsettled()


def test_a_stop_while_waiting_for_a_write_permit_is_no_failure() -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=13))
    first, stops_at = lab.served_hash(), lab.clock.now() + timedelta(seconds=2)
    gate = RateLimiter(lab.clock, 6000, stopping=lambda: lab.clock.now() >= stops_at)
    gate.throttle(10)
    lab.process.context = replace(lab.context, rate_limiter=gate)
    report = lab.run()
    assert report.failure is None
    assert lab.clock.now() < stops_at + timedelta(seconds=1), "it stops at once"
    assert lab.served_hash() == first
    book = lab.ledger()
    assert book is not None
    assert (book.claim, book.failure) == (None, None)


def test_a_target_that_exceeds_the_plans_per_reconcile_continues_a_second_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=13))
    first = lab.served_hash()
    monkeypatch.setattr(reconcile, "_MAX_PLANS_PER_RECONCILE", 1)
    report = lab.run()
    assert lab.served_hash() != first
    assert report.failure is None
    assert report.wake_at == lab.clock.now() + timedelta(seconds=1)


def test_a_claim_starts_when_the_write_permit_is_granted_and_not_when_it_is_requested() -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=13))
    lab.process.context = replace(lab.context, rate_limiter=RateLimiter(lab.clock, 6))
    lab.context.rate_limiter.acquire()
    queued = lab.clock.now()
    lab.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)
    lab.run()
    book = lab.ledger()
    assert book is not None
    assert book.claim is not None
    assert book.claim.started_at == lab.clock.now() == queued + timedelta(seconds=10)


def test_enabling_a_served_key_bypasses_the_write_queue() -> None:
    lab = Lab()
    lab.run()
    old, data = lab.served_hash() or "", lab.vault.current(PATH) or {}
    lab.clock.advance(timedelta(hours=13))
    lab.run()
    lab.clock.advance(timedelta(hours=1, minutes=1))
    lab.run()
    assert lab.account.keys[old].disabled
    lab.excused.add(old)
    lab.vault.put(PATH, data)  # a person pastes its value back
    lab.process.context = replace(lab.context, rate_limiter=RateLimiter(lab.clock, 1))
    lab.context.rate_limiter.acquire()
    pasted = lab.clock.now()
    lab.run()
    assert lab.account.accepts(old)
    assert lab.clock.now() == pasted
