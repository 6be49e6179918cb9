"""A secret that was deleted with all its versions may have been moved, with its key still in use."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason, TargetState
from rotator.core.target import AccessState, DeadlineAction
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rotate import rotate_key
from tests.support.engine.harness import PATH, POLICY, EngineHarness, operation, target
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.observation.grace_periods import DEADLINE, MINUTE, status

DISABLING = replace(
    POLICY, every=timedelta(days=30), drain=replace(POLICY.drain, then=DeadlineAction.DISABLE)
)


def harness_with_deleted_secret(*, all_versions=True):
    """Return a harness whose secret was just deleted, and the hash of the key that it held."""
    harness = EngineHarness(targets=(target(policy=DISABLING),))
    harness.run()
    old = harness.served_hash()
    harness.clock.advance(MINUTE)
    harness.has_served.clear()
    harness.checker.other_field_value = None
    (harness.vault.forget if all_versions else harness.vault.delete)(PATH)
    return harness, old


def harness_with_recreated_secret():
    harness, old = harness_with_deleted_secret()
    harness.run()
    assert harness.account.accepts(harness.served_hash())
    return harness, old


def assert_cleared(harness):
    assert Reason.SECRET_RECREATED not in status(harness).problem_reasons
    assert "secret_recreated" not in str(encode_ledger(harness.ledger()))


def test_the_old_key_needs_attention_immediately_and_is_not_disabled_by_any_deadline():
    harness, old = harness_with_recreated_secret()
    for _ in range(2):
        target_status = status(harness)
        assert target_status.state is TargetState.ATTENTION
        (finding,) = target_status.attention_findings
        assert (finding.reason, finding.key) == (Reason.SECRET_RECREATED, old)
        assert f"rotator retire app {old[:12]}" in finding.detail
        harness.run_for(2 * DEADLINE)
        assert harness.account.accepts(old)


@pytest.mark.parametrize("kind", [Kind.DIE_AFTER, Kind.LATE, Kind.VERY_LATE])
def test_an_interrupted_publish_does_not_lose_the_finding(kind):
    harness, old = harness_with_deleted_secret()
    harness.faults.choose = nth("vault.write", 1, kind)
    harness.run_for(2 * DEADLINE)
    assert harness.account.accepts(old)
    assert (Reason.SECRET_RECREATED, old) in {
        (x.reason, x.key) for x in status(harness).attention_findings
    }


def test_a_soft_deleted_version_does_not_count_as_a_recreated_secret():
    harness, old = harness_with_deleted_secret(all_versions=False)
    harness.run_for(DEADLINE)
    assert not harness.account.accepts(old)


def test_retire_disables_the_key_and_clears_the_finding():
    harness, old = harness_with_recreated_secret()
    harness.exempt_keys.add(old)
    retire_keys(operation(harness.context, harness.targets[0]), old[:12])
    assert not harness.account.accepts(old)
    assert_cleared(harness)
    harness.run_for(POLICY.quarantine + 2 * MINUTE)
    assert old in harness.account.deleted


@pytest.mark.parametrize("before_recreation", [True, False])
def test_a_leak_is_not_delayed(before_recreation):
    harness, old = (
        harness_with_deleted_secret() if before_recreation else harness_with_recreated_secret()
    )
    harness.exempt_keys.update(harness.account.keys)
    rotate_key(operation(harness.context, harness.targets[0]), OperatorRequest(compromised=True))
    assert not harness.account.accepts(old)
    assert_cleared(harness)


@pytest.mark.parametrize("access", [AccessState.SUSPENDED, AccessState.ENDED])
def test_a_suspension_is_not_delayed(access):
    harness, old = harness_with_recreated_secret()
    harness.targets = (replace(harness.targets[0], access=access),)
    harness.run()
    assert not harness.account.accepts(old)
    assert_cleared(harness)


@pytest.mark.parametrize("how", ["disabled", "deleted", "expired"])
def test_the_finding_ends_when_the_key_no_longer_works(how):
    harness, old = harness_with_recreated_secret()
    harness.exempt_keys.add(old)
    if how == "deleted":
        del harness.account.keys[old]
    else:
        change = {"disabled": True} if how == "disabled" else {"expires_at": harness.clock.now()}
        harness.account.change(old, **change)
    harness.clock.advance(MINUTE)
    harness.run(full=True)
    assert_cleared(harness)
    harness.run_for(DEADLINE)
    assert harness.ledger().retiring == ()
