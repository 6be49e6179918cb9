"""A reconcile that stalled for a long time checks the rotation window again before it continues."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.target import RotationWindow
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import PATH, POLICY, Lab, target

HOUR = timedelta(hours=1)
DAYS = frozenset(range(7))


def minute(lab: Lab, hours: float) -> int:
    """Return the minute of the day so many hours from now."""
    at = lab.clock.now() + hours * HOUR
    return at.hour * 60 + at.minute


@pytest.mark.parametrize("call", ["vault.metadata", "openrouter.get", "vault.write_ledger"])
@pytest.mark.parametrize("stall", [timedelta(), 5 * HOUR])
def test_no_rotation_begins_in_a_window_that_closed_while_the_process_was_stalled(
    stall: timedelta, call: str
) -> None:
    lab = Lab()
    window = RotationWindow(DAYS, minute(lab, 12.5), minute(lab, 14.5))
    lab.targets = (target(policy=replace(POLICY, windows=(window,))),)
    lab.run()
    first = lab.served_hash()
    lab.clock.advance(13 * HOUR)
    if call == "vault.write_ledger":  # a new version is noted first
        lab.vault.put(PATH, lab.vault.current(PATH) or {})
    lab.faults.slow_by = stall
    lab.faults.choose = nth(call, 1, Kind.SLOW_AFTER)
    lab.run()
    assert (lab.served_hash() != first) is (not stall)


@pytest.mark.parametrize("stall", [timedelta(), 5 * HOUR])
def test_no_old_key_is_disabled_in_a_window_that_closed_meanwhile(stall: timedelta) -> None:
    lab = Lab()
    window = RotationWindow(DAYS, minute(lab, 12.5), minute(lab, 16.5))
    lab.targets = (target(policy=replace(POLICY, windows=(window,))),)
    lab.run()
    old = lab.served_hash() or ""
    lab.clock.advance(13 * HOUR)
    lab.run()
    assert lab.served_hash() != old
    lab.clock.advance(2 * HOUR)
    lab.faults.slow_by = stall
    lab.faults.choose = nth("vault.list_ledgers", 1, Kind.SLOW_AFTER)
    lab.run()
    assert lab.account.keys[old].disabled is (not stall)
