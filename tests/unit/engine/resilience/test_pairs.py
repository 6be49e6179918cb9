"""A sample of all pairs of faults in one rotation. ``make test-fault-pairs`` runs all of them."""

import pytest

from tests.unit.engine.resilience.pairs import (
    KINDS,
    Injection,
    check_injections,
    first_faults,
    run,
    second_faults,
)

pytestmark = pytest.mark.slow

ONE_IN = 100
"""For each sampled first fault, one in this many pairs is run, chosen by a hash of its name."""


@pytest.mark.full
def test_the_pairs_cover_every_kind_of_fault_and_number_over_100000() -> None:
    everything = first_faults()
    assert {injection.kind for injection in everything} == set(range(len(KINDS)))
    assert len(everything) > 400
    assert sum(1 for first in everything for _ in second_faults(first)) > 100_000


@pytest.mark.parametrize("kind", range(len(KINDS)), ids=[kind.name for kind in KINDS])
def test_two_faults_in_one_rotation_violate_no_invariant(kind: int, sample) -> None:
    count = 0
    failures: list[str] = []
    for first in sample((first for first in first_faults() if first.kind == kind), one_in=40):
        more, wrong = run(first, ONE_IN)
        count, failures = count + more, failures + wrong
    assert not failures, "\n".join(failures)
    assert count


def test_an_injection_is_described_by_its_fault_and_call_number() -> None:
    first = Injection(9, 0)
    assert str(first) == "die_before at call 9"
    assert check_injections(first, Injection(10, 0)) is None
