"""A local clock that is behind does not shorten any waiting period."""

from copy import replace
from datetime import datetime, timedelta

import pytest

from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.observation.observe import observe
from tests.support.clock import SkewedClock
from tests.support.engine.harness import POLICY, EngineHarness
from tests.support.fakes.faults import Kind, nth


@pytest.mark.slow
def test_a_quarantine_does_not_begin_before_the_disable_where_the_clock_is_behind() -> None:
    harness = EngineHarness()
    harness.process.context = replace(
        harness.context, clock=SkewedClock(harness.clock, -timedelta(minutes=4))
    )
    disabled_at: list[datetime] = []
    harness.faults.slow_by = timedelta(seconds=100)
    harness.faults.choose = nth("openrouter.disable", 1, Kind.SLOW)
    check_disable = harness.account.on_disable

    def disabled(key_hash: str) -> None:
        check_disable(key_hash)
        disabled_at.append(harness.clock.now())

    harness.account.on_disable = disabled
    while not disabled_at:
        harness.run_for(timedelta(minutes=5))
    ledger = harness.ledger()
    assert ledger is not None
    recorded = ledger.retiring[0].disabled_at
    assert recorded is not None
    assert recorded >= disabled_at[0]
    harness.run_for(POLICY.quarantine * 2)
    assert harness.account.deleted


def test_time_before_an_action_without_a_ledger_write_counts_for_the_next_wait() -> None:
    """In a resync, a key can be disabled long after its target was observed."""
    harness = EngineHarness()
    harness.run()
    context = replace(harness.context, clock=SkewedClock(harness.clock, -timedelta(minutes=4)))
    observation = observe(context, harness.targets[0])
    harness.clock.advance(timedelta(seconds=10))
    set_limit = ActionAttempt.start(context, observation, Reason.LIMIT_DIFFERS)
    record_disable = ActionAttempt.start(context, set_limit.next_observation(), Reason.DISABLED)
    assert record_disable.latest_now() >= harness.clock.now()
