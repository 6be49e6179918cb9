"""Audit intents that a crashed process left open are closed, unless claim recovery handles them."""

from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.engine.resync import close_interrupted_intents
from rotator.errors import TransientError
from rotator.events import KeyDisable, Phase, Result, StepSettled
from tests.support.engine.harness import CLAIM_TIMEOUT, EngineHarness
from tests.support.fakes.faults import Kind

SOON = timedelta(seconds=1)


def add_open_intents(harness: EngineHarness, *names: str) -> None:
    """Append intents without outcomes, as a crashed process leaves them."""
    for name in names:
        harness.trail.add(
            KeyDisable(phase=Phase.INTENT, op=f"{name}/disable", target="app", key_hash=name * 64)
        )


def settled_intents(
    harness: EngineHarness,
) -> list[tuple[str, str | None, str | None, Result | None]]:
    """Return the intents that were closed with a `step.settled` event."""
    events = harness.trail.events(StepSettled.name)
    return [(event.op, event.target, event.key_hash, event.result) for event in events]


def test_open_intents_without_a_claim_are_closed_after_the_claim_timeout() -> None:
    harness = EngineHarness()
    harness.run()
    add_open_intents(harness, "a", "b", "c")
    assert close_interrupted_intents(harness.context, harness.targets) == 0
    harness.clock.advance(CLAIM_TIMEOUT + SOON)
    add_open_intents(harness, "d")
    assert close_interrupted_intents(harness.context, harness.targets) == 3
    assert settled_intents(harness) == [
        (f"{letter}/disable", "app", letter * 64, Result.INTERRUPTED) for letter in "abc"
    ]
    assert close_interrupted_intents(harness.context, harness.targets) == 0


def test_an_intent_under_a_claim_is_left_to_recovery_and_the_others_are_closed() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=1))
    add_open_intents(harness, "a")
    harness.faults.choose = lambda _, name, __: Kind.DIE_AFTER if name == "create" else None
    harness.run(request=OperatorRequest())
    add_open_intents(harness, "b")
    harness.clock.advance(CLAIM_TIMEOUT + SOON)
    assert close_interrupted_intents(harness.context, harness.targets) == 2
    assert [op for op, *_ in settled_intents(harness)] == ["a/disable", "b/disable"]
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is not None
    assert [event.op.split("/")[0] for event in harness.trail.unsettled()] == [ledger.claim.op]


def test_no_intent_is_closed_if_the_ledger_cannot_be_read() -> None:
    harness = EngineHarness()
    harness.run()
    add_open_intents(harness, "a")
    harness.clock.advance(CLAIM_TIMEOUT + SOON)
    harness.faults.choose = lambda _, name, __: Kind.ERROR if name == "read_ledger" else None
    with pytest.raises(TransientError) as raised:
        close_interrupted_intents(harness.context, harness.targets)
    assert raised.value.service == "store"
    assert raised.value.detail == "vault: read_ledger: not now"
    assert settled_intents(harness) == []
