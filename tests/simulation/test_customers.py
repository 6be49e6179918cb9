"""Seeded lives of customers: earlier lists, moves between groups, and commands that die half-way."""

from __future__ import annotations

import pytest

from tests.simulation.customers import find_failure, generate_events, shrink
from tests.support.tiers import FULL


def _live(seeds: range) -> None:
    failed = [seed for seed in seeds if find_failure(generate_events(seed))]
    told = [(seed, shrink(generate_events(seed))) for seed in failed[:3]]
    lives = (
        f"seed {seed}: {find_failure(life)}\n  " + "\n  ".join(map(str, life))
        for seed, life in told
    )
    assert not failed, f"seeds {failed}\n" + "\n".join(lives)


def test_customers_have_what_was_said_last() -> None:
    _live(range(10))


@pytest.mark.slow
def test_many_more_customer_lists_are_followed() -> None:
    _live(range(10, 1040 if FULL else 160))
