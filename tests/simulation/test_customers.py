"""Seeded runs of customer management: stale lists, moves between groups, and crashing commands."""

import pytest

from tests.simulation.customers import Event, find_failure, generate_events, shrink
from tests.support.tiers import FULL


def _check_seeds(seeds: range) -> None:
    failed = [seed for seed in seeds if find_failure(generate_events(seed))]
    failures = [(seed, shrink(generate_events(seed))) for seed in failed[:3]]
    reports = (
        f"seed {seed}: {find_failure(events)}\n  " + "\n  ".join(map(str, events))
        for seed, events in failures
    )
    assert not failed, f"seeds {failed}\n" + "\n".join(reports)


def test_each_customers_access_matches_the_latest_instruction() -> None:
    _check_seeds(range(10))


def test_a_reported_leak_hides_no_outdated_list_whose_reverted_writes_were_never_synced() -> None:
    events = [
        Event("writes", "eu", "acme", "active", "pro"),
        Event("writes", "eu", "beta", "suspended"),
        Event("rolls back", "eu"),
        Event("reports", "eu", "beta", owner="beta"),
    ]
    assert not find_failure(events)


def test_a_lost_response_during_a_repair_loses_no_warning_about_an_outdated_list() -> None:
    _check_seeds(range(1799500256, 1799500257))


@pytest.mark.slow
@pytest.mark.full
def test_each_customers_access_matches_the_latest_instruction_for_many_more_seeds() -> None:
    _check_seeds(range(10, 1040 if FULL else 160))
