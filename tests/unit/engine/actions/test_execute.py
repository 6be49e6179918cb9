"""What a failure leaves in the ledger, and when the failed action's claim may end early."""

import pytest

from rotator.core.model.actions import RotateKey
from rotator.core.reasons import Reason
from rotator.engine.observation.observe import observe
from tests.support.engine.harness import POLICY, EngineHarness
from tests.support.fakes.faults import Kind, nth
from tests.support.fakes.vault import FakeLedgers
from tests.support.samples.builders import MINUTE
from tests.support.tables import cases
from tests.unit.engine.actions.planned_action import plan_action

LEDGER = f"{FakeLedgers.prefix}targets/app"


@pytest.fixture
def harness():
    """Return a harness whose target is due for a rotation."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(POLICY.every + MINUTE)
    return harness


def may_recover_claim(harness):
    """End all faults, and return whether the process may recover the claim that it has left."""
    harness.faults.choose = lambda *_: None
    snapshot = observe(harness.context, harness.targets[0]).snapshot
    assert snapshot.claim is not None
    return snapshot.is_claim_recoverable()


@cases("changes", {"a newer release's ledger": {"schema": 99}, "a damaged ledger": {"served": 7}})
def test_a_timeout_on_the_secret_does_not_overwrite(harness, changes):
    document = harness.vault.current(LEDGER) | changes
    harness.vault.put(LEDGER, document)
    harness.faults.choose = lambda _service, name, _: (
        Kind.NO_EFFECT_LOST if name == "metadata" else None
    )
    assert harness.run().failure is not None
    assert harness.vault.current(LEDGER) == document


def test_the_ledger_is_not_written_after_a_failure_of_the_audit_trail(harness):
    rotate = plan_action(harness, RotateKey)
    before = harness.ledger()
    harness.faults.choose = nth("audit.append", 1, Kind.ERROR)
    assert rotate().error.reason is Reason.AUDIT_UNAVAILABLE
    assert harness.ledger() == before


def test_a_claim_ends_early_if_only_the_store_prevented_its_release(harness):
    def reject_key_and_lose_store(service, name, _is_write):
        if name == "create":
            return Kind.REFUSED
        return Kind.ERROR if service == "vault" and harness.faults.hit else None

    harness.faults.choose = reject_key_and_lose_store
    plan_action(harness, RotateKey)()
    assert may_recover_claim(harness)


@cases(("earlier_failures", "ends_early"), {"the third": (2, True), "the fourth": (3, False)})
def test_a_claim_must_expire_after_repeated_failures_because_each_retry_may_create_a_key(
    harness, earlier_failures, ends_early
):
    for _ in range(earlier_failures):
        harness.faults.choose = nth("vault.write_ledger", 1, Kind.ERROR)
        failure = plan_action(harness, RotateKey)().recorded_failure
        harness.clock.advance(failure.next_try - harness.clock.now())
    harness.faults.choose = nth("vault.write_ledger", 1, Kind.UNSETTLED)
    plan_action(harness, RotateKey)()
    assert may_recover_claim(harness) is ends_early
