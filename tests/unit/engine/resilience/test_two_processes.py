"""Two processes on one target: one stalls at a call while the other keeps running.

The stalled process resumes with its old plan after the other has taken over. The stalls end before
the last quarter of the claim timeout, within it, after it, and much later, when the other process
has removed the old key or performed the next rotation.
"""

from datetime import timedelta

import pytest

from rotator.events import LedgerChange
from tests.support.engine.baseline import BASELINE_DURATION, SECOND_ROTATION, baseline_calls
from tests.support.engine.faults import changes_a_key
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Kind, nth

pytestmark = pytest.mark.slow

PAUSES = (
    timedelta(minutes=2),
    timedelta(minutes=4),
    timedelta(minutes=10),
    timedelta(hours=5),
    timedelta(hours=13),
)


@pytest.mark.parametrize("pause", PAUSES, ids=str)
@pytest.mark.parametrize("kind", [Kind.SLOW, Kind.SLOW_AFTER])
def test_a_process_that_was_paused_at_any_call_violates_no_invariant(
    kind: Kind, pause: timedelta, sample
) -> None:
    """SLOW stalls before the call's effect, and SLOW_AFTER between the effect and the response."""
    broken: list[str] = []
    for number, name in sample(
        enumerate(baseline_calls(), start=1), one_in=48, always=changes_a_key
    ):
        harness = EngineHarness()
        harness.start_rival_during_stalls()
        harness.faults.slow_by = pause
        harness.faults.plan = {number: kind}
        try:
            harness.run_for(BASELINE_DURATION)
            harness.run_for(SECOND_ROTATION)
            harness.converge()
        except AssertionError as error:
            broken.append(f"call {number} ({name}): {error}")
    assert not broken, "\n".join(broken)


def test_the_other_process_takes_over_the_claim_of_the_stalled_one() -> None:
    """Shows that the second process really acts during the stalls of the previous test."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=12))
    rival = harness.start_rival_during_stalls()
    harness.faults.choose = nth("vault.write", 1, Kind.SLOW)
    harness.run()
    changes = [event for _, event in harness.trail.lines if isinstance(event, LedgerChange)]
    assert "take_over" in {event.change for event in changes}
    assert rival.faults.calls.count("openrouter.create") == 1
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.served is not None
    assert ledger.served.hash == harness.served_hash()
    harness.run_for(timedelta(hours=9))
    harness.converge()
