"""A brief outage of the store, such as an election, which begins at any call of a change."""

from datetime import timedelta
from itertools import count

import pytest

from rotator.core.reasons import Reason
from rotator.daemon.controller.target_registry import TargetRegistry
from rotator.engine.observation.observe import observe
from rotator.engine.reconcile import reconcile
from tests.support.engine.harness import PATH, EngineHarness
from tests.support.fakes.faults import Kind, nth


def begin_outage(harness, call_number, first_fault, seconds):
    """Fail the store's calls from the numbered one on. Return a list that gets the outage's end."""
    calls = count(1)
    end = []

    def choose(service, _name, _is_write):
        if service != "vault":
            return None
        if next(calls) == call_number:
            end.append(harness.clock.now() + timedelta(seconds=seconds))
            return first_fault
        return Kind.NO_EFFECT_LOST if end and harness.clock.now() < end[0] else None

    harness.faults.choose = choose
    return end


def count_published_keys(harness):
    versions = harness.vault.paths.get(PATH, ())
    return len({version.data.get("OPENROUTER_API_KEY") for version in versions} - {None})


def prepare(change):
    """Return a harness whose next reconcile makes the change."""
    harness = EngineHarness()
    if change != "first key":
        harness.run()
        harness.clock.advance(timedelta(hours=12))
    return harness


@pytest.mark.parametrize("seconds", [0, 8])
@pytest.mark.parametrize("first_fault", [Kind.UNSETTLED, Kind.NO_EFFECT_LOST])
@pytest.mark.parametrize("change", ["first key", "rotation"])
def test_an_interrupted_change_is_finished_within_a_minute(change, first_fault, seconds):
    for call_number in count(1):
        harness = prepare(change)
        served_before = count_published_keys(harness)
        end = begin_outage(harness, call_number, first_fault, seconds)
        report = harness.run()
        if not end:
            break
        while report.wake_at <= end[0] + timedelta(minutes=1):
            harness.clock.advance(max(report.wake_at - harness.clock.now(), timedelta(seconds=1)))
            report = harness.run()
        assert harness.ledger().claim is None, call_number
        assert harness.ledger().served.hash == harness.served_hash(), call_number
        assert count_published_keys(harness) == served_before + 1, call_number
    assert call_number > 5


def test_only_the_interrupted_process_recovers_its_claim_early():
    harness = prepare("rotation")
    harness.faults.choose = nth("vault.write_ledger", 1, Kind.UNSETTLED)
    harness.run()
    assert harness.start_process().run().plan.reason is Reason.CLAIMED
    assert harness.run().ledger.claim is None


def test_a_second_failure_with_an_outdated_observation_does_not_hide_the_first_claim():
    harness = prepare("rotation")
    (target,) = harness.targets
    outdated = observe(harness.context, target)  # as in a resync
    harness.faults.choose = nth("vault.write_ledger", 1, Kind.UNSETTLED)
    harness.run()
    harness.faults.choose = nth("vault.write_ledger", 1, Kind.ERROR)
    assert reconcile(harness.context, target, observation=outdated).failure
    assert harness.run().ledger.claim is None


def test_a_claim_lasts_while_a_request_to_openrouter_may_arrive_even_if_the_store_fails_too():
    harness = prepare("rotation")
    harness.faults.choose = lambda service, name, _is_write: (
        (Kind.NO_EFFECT_LOST if name == "create" or harness.faults.hit else None)
        if service != "audit"
        else None
    )
    harness.run()
    harness.faults.choose = lambda *_: None
    harness.clock.advance(timedelta(minutes=1))
    assert harness.run().plan.reason is Reason.CLAIMED


def test_a_requested_rotation_is_not_repeated_if_the_store_fails_before_the_next_observation():
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=1))
    (target,) = harness.targets
    registry = TargetRegistry([target])
    registry.request_rotation_of_all()
    stall = nth("vault.write", 1, Kind.SLOW_AFTER)
    harness.start_rival_during_stalls()  # records the key, so the promotion conflicts

    def choose(service, name, is_write):
        if harness.faults.hit and name == "metadata":
            return Kind.ERROR
        return stall(service, name, is_write)

    harness.faults.choose = choose
    snapshots = []
    while request := registry.pending_requests().get(target.name):
        report = harness.run(request=request)
        registry.record_report(target, report, timedelta(), request)
        snapshots.append(report.snapshot)
        harness.faults.choose = lambda *_: None
    assert snapshots[0] is None
    assert count_published_keys(harness) == 2
