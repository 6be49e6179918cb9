"""Mutation tests: the invariant checker catches each known bug in its scenario.

The same scenario passes without the bug. The planner's own assertions are disabled here, so that
the invariant checker alone must catch the bug.
"""

from pathlib import Path

import pytest

from rotator.core.planner import plan as planning
from tests.support.engine.invariants import BrokenInvariantError
from tests.support.engine.mutants import MUTANTS

TABLE = Path(__file__).with_name("mutants.md")
MIN_MUTANTS = 28

HEAD = """\
# Mutants

`tests/support/engine/mutants.py` patches each of these bugs into rotator. The bug's scenario must then violate an invariant.
`tests/unit/engine/test_mutants.py` runs the scenarios, and checks that this table is up to date.

| bug | scenario | the violation's message contains |
|---|---|---|
"""


@pytest.mark.parametrize("name", MUTANTS)
def test_each_mutant_violates_the_expected_invariant(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bug = MUTANTS[name]
    bug.scenario()
    monkeypatch.setattr(planning, "assert_invariants", lambda *_: None)
    bug.apply(monkeypatch)
    with pytest.raises(BrokenInvariantError, match=bug.expected_violation) as caught:
        bug.scenario()
    print(f"{name}: {bug.scenario.__name__}: {caught.value}")


def table() -> str:
    """Return the expected contents of ``mutants.md``."""
    rows = (
        f"| {name} | {bug.scenario.__name__.replace('_', ' ')} | {bug.expected_violation.replace('|', ' or ')} |"
        for name, bug in MUTANTS.items()
    )
    return HEAD + "\n".join(rows) + "\n"


def test_the_table_of_mutants_is_up_to_date_and_long_enough() -> None:
    """If this test fails, its output is the text that ``mutants.md`` should have."""
    print(table())
    assert TABLE.read_text(encoding="utf-8") == table()
    assert len(MUTANTS) >= MIN_MUTANTS
