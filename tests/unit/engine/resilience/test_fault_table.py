"""The fault table: each single fault, at every port call of a key's lifecycle.

Each cell starts without a key and runs through two rotations. It injects one fault at one call,
checks the invariants after every call, and requires the run to converge. The rows are in
`tests.support.engine.faults`.
"""

import pytest

from tests.support.engine.baseline import (
    BASELINE_DURATION,
    SECOND_ROTATION,
    baseline_calls,
    baseline_history,
    history,
    run_and_check,
)
from tests.support.engine.faults import FAULTS, Fault, changes_a_key
from tests.support.engine.harness import EngineHarness

pytestmark = pytest.mark.slow

MANY = 10
"""A fault that can occur at more calls than this is sampled, except where a key changes."""


def test_the_fault_free_run_makes_every_kind_of_call() -> None:
    """Otherwise the table would have an empty column."""
    assert set(baseline_calls()) >= {
        "audit.append",
        "openrouter.create",
        "openrouter.delete",
        "openrouter.disable",
        "openrouter.get",
        "openrouter.list",
        "openrouter.whoami",
        "vault.metadata",
        "vault.read",
        "vault.read_ledger",
        "vault.write",
        "vault.write_ledger",
    }


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_a_single_fault_at_any_call_violates_no_invariant(fault: Fault, sample) -> None:
    calm = baseline_history(BASELINE_DURATION + SECOND_ROTATION + fault.extra_time)
    cells = [cell for cell in enumerate(baseline_calls(), start=1) if fault.applies_to(cell[1])]
    sampled = sample(cells, one_in=64, always=changes_a_key) if len(cells) > MANY else cells
    broken: list[str] = []

    def has_an_effect(number: int, name: str) -> bool:
        harness = EngineHarness()
        fault.inject(harness, number)
        if error := run_and_check(harness, (BASELINE_DURATION, SECOND_ROTATION + fault.extra_time)):
            broken.append(f"call {number} ({name}): {error}")
        return history(harness) != calm

    effects = [has_an_effect(*cell) for cell in sampled]
    # Some faults matter at few calls. A sample that missed them all would have tested nothing.
    effective = any(effects) or any(has_an_effect(*cell) for cell in cells if cell not in sampled)
    assert not broken, "\n".join(broken)
    assert effective, "the fault changed nothing at any call"
