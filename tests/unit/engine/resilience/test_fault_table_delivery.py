"""The fault table for a target with two files, a restart hook and a push hook.

Each cell starts when the imported key's rotation is due, and injects one fault at one call before
that key is deleted. The invariants are in `tests.support.engine.delivery_invariants`.
"""

from datetime import timedelta
from functools import cache

import pytest

from tests.support.engine.baseline import run_and_check
from tests.support.engine.delivery_harness import DELIVERY_FAULTS, DeliveryHarness, is_delivery_call
from tests.support.engine.faults import FAULTS, HOUR, Fault, changes_a_key

DURATION = 4 * HOUR
"""Long enough for the rotation, its delivery and the old key's deletion."""

MANY = 10
"""A fault that can occur at more calls than this is sampled, except where a key changes."""


def due_harness() -> DeliveryHarness:
    """Return a harness in which the imported key's rotation is due."""
    harness = DeliveryHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=12, minutes=1))
    harness.faults.calls.clear()
    return harness


@cache
def calls() -> tuple[str, ...]:
    """Return the names of all calls of the fault-free run."""
    harness = due_harness()
    harness.run_for(DURATION)
    harness.check_steady_state()
    return tuple(harness.faults.calls)


def find_violation(fault: Fault, number: int) -> str | None:
    """Inject the fault at the given call, and return the violated invariant or None."""
    harness = due_harness()
    fault.inject(harness, number)
    # An old key that a deployment wrote back stays until the next rotation replaces it.
    is_long = fault in DELIVERY_FAULTS
    return run_and_check(harness, (DURATION + fault.extra_time + is_long * 12 * HOUR,))


def changes_or_delivers_a_key(cell: tuple[int, str]) -> bool:
    return changes_a_key(cell) or cell[1] in ("files.replace", "hook.push")


def test_the_fault_free_run_makes_every_call_of_a_delivery() -> None:
    assert {*filter(is_delivery_call, calls())} == {
        "files.inspect",
        "files.replace",
        "hook.restart",
        "hook.push",
    }
    assert "openrouter.delete" in calls()


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS + DELIVERY_FAULTS, ids=lambda fault: fault.name)
def test_a_single_fault_at_any_call_of_a_delivery_violates_no_invariant(
    fault: Fault, sample
) -> None:
    cells = [cell for cell in enumerate(calls(), start=1) if fault.applies_to(cell[1])]
    if len(cells) > MANY:
        cells = sample(cells, one_in=64, always=changes_or_delivers_a_key)
    failures = {f"call {number} ({name})": find_violation(fault, number) for number, name in cells}
    assert not {call: error for call, error in failures.items() if error}
