"""The decisions of the rule for unmanaged keys, and what holds in every cell of their table."""

from __future__ import annotations

from itertools import product
from pathlib import Path

from rotator.core.spending.key_rule import KeyState
from tests.unit.core.spending.key_rule_steps import CONDITIONS, STATES, plan, render_steps


def list_steps():
    """Return each step of the table, with the record before it."""
    cells = product(STATES, CONDITIONS)
    return [(step, STATES[cell[0]][1]) for cell in cells if (step := plan(*cell))]


def test_the_stored_table_of_steps_is_current() -> None:
    page = Path(__file__).with_name("key_rule_steps.md").read_text(encoding="utf-8")
    assert page.endswith(f"\n\n{render_steps()}"), (
        "python -m tests.unit.core.spending.key_rule_steps prints it"
    )


def test_the_table_has_a_row_for_every_state_of_a_record() -> None:
    # The rule treats an enabled key like an untouched one.
    assert {record.state for _, record in STATES.values()} == set(KeyState) - {KeyState.ENABLED}


def test_only_a_key_that_the_rule_has_disabled_is_enabled() -> None:
    states = {record.state for step, record in list_steps() if step.disabled is False}
    assert states == {KeyState.DISABLED}


def test_a_crash_during_a_change_leaves_a_record_that_can_undo_it() -> None:
    for step, record in list_steps():
        if step.disabled is not None and record.state is not KeyState.REVOKED:
            assert step.intention.state is KeyState.DISABLED
        if step.limit is not None:
            assert set(step.result.limits) <= set(step.intention.limits)
