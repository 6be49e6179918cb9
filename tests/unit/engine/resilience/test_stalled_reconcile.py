"""A reconcile that stalled for a long time checks the rotation window again before it continues."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.target import RotationWindow
from tests.support.engine.harness import PATH, POLICY, EngineHarness, target
from tests.support.fakes.faults import Kind, nth

HOUR = timedelta(hours=1)
DAYS = frozenset(range(7))


def minute(harness: EngineHarness, hours: float) -> int:
    """Return the minute of the day that is `hours` from now."""
    at = harness.clock.now() + hours * HOUR
    return at.hour * 60 + at.minute


@pytest.mark.parametrize("call", ["vault.metadata", "openrouter.get", "vault.write_ledger"])
@pytest.mark.parametrize("stall", [timedelta(), 5 * HOUR])
def test_no_rotation_begins_in_a_window_that_closed_while_the_process_was_stalled(
    stall: timedelta, call: str
) -> None:
    harness = EngineHarness()
    window = RotationWindow(DAYS, minute(harness, 12.5), minute(harness, 14.5))
    harness.targets = (target(policy=replace(POLICY, windows=(window,))),)
    harness.run()
    first = harness.served_hash()
    harness.clock.advance(13 * HOUR)
    if call == "vault.write_ledger":  # the new version is recorded first
        harness.vault.put(PATH, harness.vault.current(PATH) or {})
    harness.faults.slow_by = stall
    harness.faults.choose = nth(call, 1, Kind.SLOW_AFTER)
    harness.run()
    assert (harness.served_hash() != first) is (not stall)


@pytest.mark.parametrize("stall", [timedelta(), 5 * HOUR])
def test_no_old_key_is_disabled_in_a_window_that_closed_meanwhile(stall: timedelta) -> None:
    harness = EngineHarness()
    window = RotationWindow(DAYS, minute(harness, 12.5), minute(harness, 16.5))
    harness.targets = (target(policy=replace(POLICY, windows=(window,))),)
    harness.run()
    old = harness.served_hash() or ""
    harness.clock.advance(13 * HOUR)
    harness.run()
    assert harness.served_hash() != old
    harness.clock.advance(2 * HOUR)
    harness.faults.slow_by = stall
    harness.faults.choose = nth("vault.list_ledgers", 1, Kind.SLOW_AFTER)
    harness.run()
    assert harness.account.keys[old].disabled is (not stall)
