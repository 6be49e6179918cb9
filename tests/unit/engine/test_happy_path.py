"""A key's lifecycle without faults, and the number of calls that it takes."""

from collections import Counter
from datetime import timedelta

from rotator.core.model.request import OperatorRequest, RequestBaseline
from rotator.events import Phase
from tests.support.engine.harness import EngineHarness


def test_a_first_key_is_made_for_a_target_without_one() -> None:
    harness = EngineHarness()
    report = harness.run()
    served = harness.served_hash()
    assert report.failure is None
    assert served is not None
    assert harness.account.accepts(served)
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.served is not None
    assert ledger.served.hash == served
    assert (harness.vault.current("secret/app") or {})["OTHER"] == "stays"


def test_a_key_is_replaced_when_due_and_its_predecessor_is_drained_and_deleted() -> None:
    harness = EngineHarness()
    harness.run()
    first = harness.served_hash()
    harness.run_for(timedelta(hours=20))
    second = harness.served_hash()
    assert second != first
    assert first in harness.account.deleted
    harness.check_steady_state()


def test_a_rotation_costs_no_more_calls_than_allowed() -> None:
    harness = EngineHarness()
    harness.run()
    harness.run()  # makes the read that all targets of a configuration share
    harness.clock.advance(timedelta(hours=12))
    harness.faults.calls.clear()
    harness.run()
    for _ in range(200):
        wake = harness.reports["app"].wake_at
        assert wake is not None
        harness.clock.advance(max(wake - harness.clock.now(), timedelta(seconds=1)))
        if (ledger := harness.ledger()) is not None and not ledger.retiring:
            break
        harness.run()
    counts = Counter(name.split(".")[0] for name in harness.faults.calls)
    assert harness.account.deleted
    shared = harness.faults.calls.count("openrouter.policies")
    assert shared == 1
    # Two of these are the old key's activity, and the lookup that follows its record.
    assert counts["openrouter"] - shared <= 12, harness.faults.calls
    # Two of these read the known files, which another configuration may have recorded.
    assert counts["vault"] <= 23, harness.faults.calls


def test_a_requested_rotation_happens_once() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(minutes=1))
    first = harness.served_hash()
    report = harness.run(request=OperatorRequest())
    second = harness.served_hash()
    assert second != first
    assert report.snapshot is not None
    baseline = RequestBaseline(served_hash=first)
    assert report.snapshot.request == OperatorRequest(
        baseline=baseline, published_keys=(harness.served_hash(),)
    )
    harness.run(request=report.snapshot.request)
    assert harness.served_hash() == second


def test_compromised_keys_are_disabled_as_soon_as_the_new_one_is_served() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(minutes=1))
    first = harness.served_hash()
    assert first is not None
    harness.exempt_keys.add(first)
    harness.run(request=OperatorRequest(compromised=True))
    assert harness.account.keys[first].disabled
    assert harness.account.accepts(harness.served_hash() or "")


def test_every_step_has_an_intent_before_and_an_outcome_after() -> None:
    harness = EngineHarness()
    harness.run_for(timedelta(hours=20))
    assert not harness.trail.unsettled()
    names = {event.name for _, event in harness.trail.lines if event.phase is Phase.INTENT}
    assert {
        "key.create",
        "key.verify",
        "secret.publish",
        "ledger.change",
        "key.disable",
        "key.delete",
    } <= names
